//! A client connection: decodes requests, dispatches them and writes the replies in request order.
//!
//! ```text
//! socket -> input -> decoder -> request --key read, nothing pending------> engine --> output -> socket
//!                                  |      (clustered: proxy --> read barrier --^)     |
//!                                  |----write, or read behind a write----> proxy --> mailbox --^
//!                                  '----range read, checkpoint-----------> operation ---------^
//! ```
//!
//! The commands of a connection take effect in the order they were sent. `waiting` holds the unanswered requests; while
//! it contains a write, reads go through the proxy behind that write. Requests that span the whole state wait until the
//! queue is empty. To bound memory, the server stops reading from a client that sends faster than it reads.

mod absent;
mod authentication;
mod backup;
mod memory;
mod operation;
mod reading;
mod requests;
mod session;
mod statements;

use crate::admission::Slot;
use crate::io_thread::ThreadContext;
use crate::proxy::{Delivery, MAX_CONNECTION_BYTES, MAX_THREAD_BYTES, Mailbox};
use crate::redis::{self, Request, Shape, encode_reply};
use crate::resp::{ProtocolVersion, ReplyWriter, RequestDecoder};
use crate::socket::Socket;
use bytes::{Bytes, BytesMut};
use memory::{KEEP_BUFFER, MAX_OUTPUT, NOT_READ, REPLY_LOST};
use operation::{Operation, OperationResult};
use reading::Answered;
use session::Session;
use skink_engine::command::{Access, Command, CommandError, Reply};
use skink_engine::error::Fault;
use skink_replication::batch::{Refusal, WriteError};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use tokio::time::Sleep;

/// Number of unanswered requests at which the server stops reading from a connection.
const MAX_WAITING: usize = 2048;
/// Number of requests to start before yielding to other connections.
const MAX_BURST: usize = 128;

/// An entry in the connection's reply queue.
enum Waiting {
    /// A command in the replicated log, with its reply shape and the approximate bytes of request and reply.
    Ordered(Shape, usize, Access),
    /// A read that executes when the mailbox delivers its pass, with its size in bytes.
    Read(Command, Shape, usize, Freshness),
    /// An encoded reply that is queued behind an unanswered request.
    Ready(Bytes),
}

/// How recent the state must be for a read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Freshness {
    /// Must include all acknowledged writes, which requires a round trip to the other replicas.
    Asked,
    /// Must include all acknowledged writes, which this replica's state always does.
    Present,
    /// May be stale.
    Stale,
}

/// A client's connection.
pub(crate) struct Connection {
    context: Rc<ThreadContext>,
    socket: Socket,
    slot: Rc<Slot>,
    decoder: RequestDecoder,
    input: BytesMut,
    /// Upper bound on the bytes of the allocation behind `input`. Even a short remainder keeps all of it alive.
    input_memory: usize,
    /// Input bytes charged to the IO thread's budget.
    long_input: usize,
    output: BytesMut,
    /// Output bytes charged to the IO thread's budget.
    long_output: usize,
    /// Whether the connection is blocked until other clients read their replies.
    lacks_disk_space: bool,
    mailbox: Rc<Mailbox>,
    waiting: VecDeque<Waiting>,
    /// Number of entries in `waiting` that go through the replicated log.
    waiting_ordered: usize,
    /// Total bytes of the entries in `waiting`.
    waiting_bytes: usize,
    /// Bytes by which writes may have grown values since `waiting` was last empty.
    waiting_growth: u64,
    /// The largest such growth by a single write.
    most_growth: u64,
    /// Statements of a multi-statement request that have not started yet.
    script: VecDeque<(Command, Shape)>,
    /// Approximate bytes held by `script`; charged until its last statement starts.
    script_bytes: usize,
    /// A request that must not begin before all waiting ones are answered.
    held: Option<Request>,
    operation: Option<Operation>,
    session: Session,
    /// The deadline for the client to authenticate.
    deadline: Option<Pin<Box<Sleep>>>,
    /// The delay of a throttled `AUTH`. Until it ends, no reply is sent and no request begins.
    auth_delay: Option<Pin<Box<Sleep>>>,
    version: ProtocolVersion,
    is_closing: bool,
    /// Whether the connection is closing because of invalid input. The client may still be sending.
    is_refused: bool,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.context.proxy.leave(&self.mailbox);
        self.count_input(0);
        self.output.clear();
        self.count_output();
    }
}

/// Why a connection ends.
enum End {
    /// The client closed the connection, or it failed.
    Closed,
}

impl Connection {
    /// Creates a connection with the given client ID.
    pub(crate) fn new(context: Rc<ThreadContext>, socket: Socket, slot: Rc<Slot>, id: u64) -> Connection {
        let is_known = context.server.passwords.is_none();
        Connection {
            socket,
            slot,
            decoder: RequestDecoder::new(authentication::request_limits(&context, is_known)),
            input: BytesMut::new(),
            input_memory: 0,
            long_input: 0,
            output: BytesMut::new(),
            long_output: 0,
            lacks_disk_space: false,
            mailbox: Rc::default(),
            waiting: VecDeque::new(),
            waiting_ordered: 0,
            waiting_bytes: 0,
            waiting_growth: 0,
            most_growth: 0,
            script: VecDeque::new(),
            script_bytes: 0,
            held: None,
            operation: None,
            session: Session::new(id, is_known),
            deadline: authentication::deadline(is_known),
            auth_delay: None,
            version: ProtocolVersion::default(),
            is_closing: false,
            is_refused: false,
            context,
        }
    }

    /// Serves the client until either side closes the connection.
    pub(crate) async fn run(mut self) {
        loop {
            self.answer_waiting();
            self.count_output();
            if self.has_room_for_replies() && self.operation.is_none() {
                self.context.proxy.continue_reading(&self.mailbox);
            } else {
                self.mailbox.release_views();
            }
            let (mut burst, end) = (0, self.output.len() + MAX_OUTPUT);
            // Limit the burst so that replies are sent and new ones collected in between.
            while burst < MAX_BURST && self.output.len() < end && self.can_begin() && self.begin_next() {
                burst += 1;
            }
            self.count_output();
            if burst > 0 {
                self.context.proxy.heard(self.session.id, self.waiting_ordered > 0);
            }
            let is_answered = self.waiting.is_empty() && self.operation.is_none() && self.output.is_empty();
            if self.is_closing && is_answered && !self.socket.holds_back() {
                return if self.is_refused { self.socket.linger().await } else { self.socket.close().await };
            }
            let has_more = burst == MAX_BURST || self.output.len() >= end;
            let was_hindered = !self.can_begin();
            if self.output.len() >= MAX_OUTPUT {
                // Yield between chunks of large replies. Other connections may free reply memory that this one needs.
                self.lacks_disk_space = !self.has_room_for_replies();
                tokio::task::yield_now().await;
            }
            if std::future::poll_fn(|context| self.poll_events(context, has_more, was_hindered)).await.is_err() {
                return;
            }
        }
    }

    fn can_begin(&self) -> bool {
        let has_room = self.waiting.is_empty()
            || self.waiting.len() < MAX_WAITING
                && self.waiting_bytes < MAX_CONNECTION_BYTES
                && self.context.proxy.bytes() < MAX_THREAD_BYTES;
        let may_begin = self.operation.is_none()
            && self.auth_delay.is_none()
            && !self.is_closing
            && has_room
            && self.has_room_for_replies()
            && !self.is_strange();
        may_begin && (self.held.is_none() || self.waiting.is_empty())
    }

    /// Starts the next complete request. Returns `false` if there is none.
    fn begin_next(&mut self) -> bool {
        if let Some(request) = self.held.take() {
            self.begin(request);
            return true;
        }
        if let Some((command, shape)) = self.script.pop_front() {
            if self.script.is_empty() {
                (self.script, self.script_bytes) = (VecDeque::new(), 0);
            }
            self.begin_command(command, shape);
            return true;
        }
        match self.decoder.decode(&mut self.input) {
            Ok(Some(mut arguments)) => {
                self.shrink_input();
                if self.session.queued.is_some() {
                    // Copy, so that queued arguments do not pin the whole input buffer.
                    arguments.iter_mut().for_each(|argument| *argument = Bytes::copy_from_slice(argument));
                }
                self.context.server.requests.fetch_add(1, Ordering::Relaxed);
                match redis::find(&arguments) {
                    Ok(spec) => match self.objection(spec) {
                        None => self.begin_or_queue(spec, spec.parse(arguments)),
                        Some(error) => {
                            self.session.spoil_transaction();
                            self.reply(|writer| writer.error(error));
                        }
                    },
                    Err(error) => self.refuse(&error),
                }
                true
            }
            Ok(None) => false,
            Err(error) => {
                self.reply(|writer| writer.error(error));
                self.is_closing = true;
                self.is_refused = true;
                false
            }
        }
    }

    /// Writes a reply, or queues it behind earlier unanswered requests.
    fn reply(&mut self, write: impl FnOnce(&mut ReplyWriter<'_>)) {
        if self.waiting.is_empty() {
            write(&mut ReplyWriter::new(&mut self.output, self.version));
        } else {
            let mut bytes = BytesMut::new();
            write(&mut ReplyWriter::new(&mut bytes, self.version));
            self.waiting_bytes += bytes.len();
            self.waiting.push_back(Waiting::Ready(bytes.freeze()));
        }
    }

    fn ok(&mut self) {
        self.reply(|writer| writer.ok());
    }

    /// Moves replies from the mailbox to the output, in request order and within the output limits.
    fn answer_waiting(&mut self) {
        let end = self.output.len() + MAX_OUTPUT;
        while self.output.len() < end && self.has_room_for_replies() && self.operation.is_none() {
            let bytes = match self.waiting.front() {
                None => break,
                Some(Waiting::Ready(bytes)) => bytes.len(),
                Some(Waiting::Ordered(_, bytes, _) | Waiting::Read(_, _, bytes, _)) => *bytes,
            };
            let delivery = match self.waiting.front() {
                Some(Waiting::Ready(_)) => None,
                _ => match self.mailbox.take() {
                    None => return,
                    Some(Delivery::Again) => {
                        let reads = self.waiting.iter().filter_map(|waiting| match waiting {
                            Waiting::Read(command, _, bytes, freshness) => {
                                Some((command, *bytes, *freshness != Freshness::Asked))
                            }
                            _ => None,
                        });
                        self.context.proxy.ask_again(reads, &self.mailbox);
                        return;
                    }
                    delivery => delivery,
                },
            };
            match (self.waiting.pop_front(), delivery) {
                (Some(Waiting::Ready(bytes)), _) => self.output.extend_from_slice(&bytes),
                (Some(Waiting::Ordered(shape, _, access)), Some(Delivery::Reply(result, _held))) => {
                    self.write_ordered(result, &shape, access);
                    self.waiting_ordered -= 1;
                }
                (Some(Waiting::Read(command, shape, _, freshness)), Some(Delivery::Pass(Ok(_view)))) => {
                    if self.read_now(&command, &shape, freshness == Freshness::Stale) == Answered::InDoubt {
                        self.read_in_order(command, shape);
                    }
                }
                (Some(Waiting::Read(command, shape, ..)), Some(Delivery::Read(result, _held))) => {
                    match result.transpose() {
                        Some(result) => self.write_read(result, &shape),
                        None => self.read_in_order(command, shape),
                    }
                }
                (Some(Waiting::Read(..)), Some(Delivery::Pass(Err(refusal)))) => {
                    ReplyWriter::new(&mut self.output, self.version).error(refusal_text(&refusal));
                }
                _ => unreachable!("deliveries arrive in request order"),
            }
            self.waiting_bytes -= bytes;
        }
        if self.waiting.is_empty() {
            (self.waiting_growth, self.most_growth) = (0, 0);
        }
    }

    /// Returns `Ready` when bytes were transferred, a reply arrived or an operation finished.
    fn poll_events(&mut self, context: &mut Context<'_>, has_more: bool, was_hindered: bool) -> Poll<Result<(), End>> {
        if self.is_late(context) {
            return Poll::Ready(Err(End::Closed));
        }
        let has_room = self.has_room_for_replies();
        // Other connections may have freed or used reply memory in the meantime.
        let mut happened = std::mem::take(&mut self.lacks_disk_space) && has_room;
        if !has_room {
            // Register for wake-ups so that views delivered later are released too.
            self.mailbox.listen(context);
            self.mailbox.release_views();
        }
        if let Some(operation) = &mut self.operation {
            if let Poll::Ready(result) = operation.as_mut().poll(context) {
                self.operation = None;
                self.end_operation(result);
                happened = true;
            }
        } else if has_room {
            happened |= match self.waiting.front() {
                None => false,
                Some(Waiting::Ready(_)) => true,
                Some(_) => self.mailbox.poll(context).is_ready(),
            };
        }
        happened |= self.auth_delay.take_if(|delay| delay.as_mut().poll(context).is_ready()).is_some();
        if self.auth_delay.is_none() {
            match self.socket.poll_send(context, &mut self.output) {
                Poll::Ready(Ok(())) => happened = true,
                Poll::Ready(Err(_)) => return Poll::Ready(Err(End::Closed)),
                Poll::Pending => {}
            }
        }
        if self.output.is_empty() && self.output.capacity() > KEEP_BUFFER {
            self.output = BytesMut::new();
            self.count_output();
        }
        if happened || has_more {
            if has_more {
                context.waker().wake_by_ref();
            }
            return Poll::Ready(Ok(()));
        }
        if !self.can_begin() {
            // All other events have a waker registered. Do not read from the socket: this is the backpressure.
            self.lacks_disk_space = !self.has_room_for_replies();
            if self.lacks_disk_space {
                self.context.without_room.borrow_mut().push(context.waker().clone());
            }
            return Poll::Pending;
        }
        // Process buffered requests before reading again, or an end of stream would discard them.
        if was_hindered { Poll::Ready(Ok(())) } else { self.poll_read(context) }
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Result<(), End>> {
        if !self.make_room_for_input() {
            self.reply(|writer| writer.error(memory::NO_ROOM));
            (self.is_closing, self.is_refused) = (true, true);
            return Poll::Ready(Ok(()));
        }
        match tokio_util::io::poll_read_buf(Pin::new(&mut self.socket), context, &mut self.input) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Err(_)) => Poll::Ready(Err(End::Closed)),
            Poll::Ready(Ok(0)) => {
                // The socket is read only after all complete requests have started, so only their replies remain.
                self.is_closing = true;
                Poll::Ready(Ok(()))
            }
            Poll::Ready(Ok(_)) => Poll::Ready(Ok(())),
        }
    }

    /// Writes the reply to a local read, which bypassed the replicated log.
    fn write_read(&mut self, result: Result<Reply, Fault>, shape: &Shape) {
        let before = self.output.len();
        let result = result.map(|reply| encode_reply(&reply, shape, self.version, &mut self.output));
        self.write_fault(result);
        self.bound_reply(before, NOT_READ);
    }

    /// Writes the reply to a command that went through the replicated log.
    fn write_ordered(&mut self, result: Result<Reply, WriteError>, shape: &Shape, access: Access) {
        let reply_lost = if access == Access::Write { REPLY_LOST } else { NOT_READ };
        let error = match result {
            Ok(Reply::Failed(CommandError::Damaged(damage))) => {
                return self.write_fault(Err(Fault::corrupt(&damage.path, damage.offset, damage.what)));
            }
            Ok(Reply::Failed(CommandError::ReplyLost)) => reply_lost.to_owned(),
            Ok(reply) => {
                let before = self.output.len();
                encode_reply(&reply, shape, self.version, &mut self.output);
                return self.bound_reply(before, reply_lost);
            }
            Err(error) if access == Access::Write => write_error_text(&error),
            Err(error) => refusal_text(&error.for_read()),
        };
        ReplyWriter::new(&mut self.output, self.version).error(error);
    }

    /// Formats a fault as an error reply. The file and offset help the administrator and reveal nothing secret.
    fn fault_text(&self, fault: &Fault) -> String {
        match fault {
            Fault::Full { .. } => format!("DISKFULL {fault}"),
            Fault::Corrupt { .. } => {
                self.context.server.replica.on_corruption(fault);
                format!("DAMAGED {fault}")
            }
            _ => {
                tracing::error!(%fault, "a read failed");
                format!("ERR {fault}")
            }
        }
    }

    fn end_operation(&mut self, result: OperationResult) {
        match result {
            OperationResult::Reply(result, shape) => self.write_read(result, &shape),
            OperationResult::Ordered(result, shape) => {
                self.write_ordered(result.map_err(WriteError::from), &shape, Access::Read)
            }
            OperationResult::Frame(frame) => self.reply(|writer| frame.write(writer)),
            OperationResult::Submit(command, shape) => self.submit(command, shape, false),
            OperationResult::Retry(command, shape) => self.begin_command(command, shape),
            OperationResult::Appeared(command, shape) => {
                self.session.lose_watch();
                self.begin_read(command, shape);
            }
            OperationResult::Watch(Ok(found)) => self.watched(found),
            OperationResult::Watch(Err(refusal)) => self.fail_watch(refusal_text(&refusal)),
            OperationResult::Refused(refusal) => self.reply(|writer| writer.error(refusal_text(&refusal))),
            OperationResult::Close => self.is_closing = true,
        }
    }
}

/// Returns the maximum size of a command with its arguments, in bytes. It must fit in one batch.
fn max_request_len(context: &ThreadContext) -> usize {
    context.server.replica.max_batch_len()
}

/// The error reply for a request that was not executed. Client libraries retry some of these codes by themselves.
fn refusal_text(refusal: &Refusal) -> String {
    let code = match refusal {
        Refusal::DiskFull(_) => "DISKFULL",
        Refusal::NoMajority(_) => "CLUSTERDOWN",
        Refusal::CatchingUp(_) => "TRYAGAIN",
        Refusal::Rejected(_) | Refusal::ShuttingDown => "ERR",
    };
    format!("{code} {refusal}")
}

/// The error reply for a write. Its first word is `UNCERTAIN` if the write may take effect, and only then.
fn write_error_text(error: &WriteError) -> String {
    match error {
        WriteError::Refused(refusal) => refusal_text(refusal),
        WriteError::Uncertain(_) => format!("UNCERTAIN {error}"),
    }
}
