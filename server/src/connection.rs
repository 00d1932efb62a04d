//! One client's connection: bytes in, requests, replies in their order, bytes out.
//!
//! ```text
//! socket -> input -> decoder -> request --read of keys, nothing waiting--> engine --> output -> socket
//!                                  |      (of several replicas: proxy --> pass --^)   |
//!                                  |----write, or read behind a write----> proxy --> mailbox --^
//!                                  '----over a range, a checkpoint-------> operation ---------^
//! ```
//!
//! Commands of a connection take effect in its order. `waiting` holds what was asked and not answered yet; while it is
//! not empty, reads go through the proxy behind the writes. What needs more than one key's segment waits until
//! nothing is waiting. A connection that asks faster than it reads is not read from: memory is bounded.

mod identity;
mod operation;
mod requests;
mod session;
mod statements;

use crate::io_thread::ThreadContext;
use crate::proxy::{Delivery, MAX_CONNECTION_BYTES, MAX_THREAD_BYTES, Mailbox};
use crate::redis::{self, Request, Shape, encode_reply};
use crate::resp::{ProtocolVersion, ReplyWriter, RequestDecoder};
use crate::socket::Socket;
use bytes::{Bytes, BytesMut};
use operation::{Operation, OperationResult};
use session::Session;
use skink_engine::command::Command;
use skink_engine::error::Fault;
use skink_replication::batch::Refusal;
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use tokio::time::Sleep;

/// Requests without an answer after which a connection is not read from.
const MAX_WAITING: usize = 2048;
/// Bytes of replies that the client has not read after which it is not read from, unless there is room for long ones.
const MAX_OUTPUT: usize = 1 << 20;
/// Bytes of outputs longer than that, of all connections of an IO thread: many clients send a whole pipeline before they read the
/// first reply, and would wait for ever if nobody read on.
const MAX_LONG_OUTPUT: usize = 128 << 20;
/// The same with a long reply that has just been read: who asks for one gets an error if others, who may never read theirs, have all that.
const MAX_UNREAD: usize = 4 * MAX_LONG_OUTPUT;
/// Room in the input buffer for one read, in bytes.
const READ_LEN: usize = 16 << 10;
/// Buffers larger than this are given back when they are empty.
const KEEP_BUFFER: usize = 64 << 10;
/// Bytes of buffers larger than that, and of what sessions remember, of all connections of an IO thread: who needs more is refused, as whoever
/// has them may never send the rest.
const MAX_LONG_INPUT: usize = 256 << 20;
/// Requests that are taken before other connections get their turn.
const MAX_BURST: usize = 128;

/// A place in the order of replies.
enum Waiting {
    /// The mailbox' next reply, in this shape; so many bytes for the request and the reply, about.
    Ordered(Shape, usize),
    /// A read, to be executed when the mailbox' next pass comes; and whether the state as it is will do for it.
    Read(Command, Shape, usize, bool),
    /// Something that was answered at once, behind something that was not.
    Ready(Bytes),
}

/// A client's connection.
pub(crate) struct Connection {
    context: Rc<ThreadContext>,
    socket: Socket,
    decoder: RequestDecoder,
    input: BytesMut,
    /// What of it counts for its thread.
    long_input: usize,
    output: BytesMut,
    /// What of it counts for its thread.
    long_output: usize,
    /// It waits until others have read their replies.
    lacks_room: bool,
    mailbox: Rc<Mailbox>,
    waiting: VecDeque<Waiting>,
    /// How many of them are commands that go through the order, or behind such.
    waiting_ordered: usize,
    /// Bytes of what waits.
    waiting_bytes: usize,
    /// Bytes that values may have become longer by writes that wait, or did when last something waited.
    waiting_growth: u64,
    /// The same, by one of them.
    most_growth: u64,
    /// Statements of a text that are still to begin.
    script: VecDeque<(Command, Shape)>,
    /// A request that must not begin before all waiting ones are answered.
    held: Option<Request>,
    operation: Option<Operation>,
    session: Session,
    /// Until when the client must have said who it is.
    deadline: Option<Pin<Box<Sleep>>>,
    version: ProtocolVersion,
    is_closing: bool,
    /// It closes because of what the client sent, who may still be sending.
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
    /// The client closed it, or it broke.
    Closed,
}

impl Connection {
    /// The connection with this number.
    pub(crate) fn new(context: Rc<ThreadContext>, socket: Socket, id: u64) -> Connection {
        let is_known = context.server.passwords.is_none();
        Connection {
            socket,
            decoder: RequestDecoder::new(identity::request_limits(&context, is_known)),
            input: BytesMut::new(),
            long_input: 0,
            output: BytesMut::new(),
            long_output: 0,
            lacks_room: false,
            mailbox: Rc::default(),
            waiting: VecDeque::new(),
            waiting_ordered: 0,
            waiting_bytes: 0,
            waiting_growth: 0,
            most_growth: 0,
            script: VecDeque::new(),
            held: None,
            operation: None,
            session: Session::new(id, is_known),
            deadline: identity::deadline(is_known),
            version: ProtocolVersion::default(),
            is_closing: false,
            is_refused: false,
            context,
        }
    }

    /// Serves the client until one of the two has enough.
    pub(crate) async fn run(mut self) {
        loop {
            self.answer_waiting();
            self.count_output();
            if self.has_room_for_replies() {
                self.context.proxy.go_on_reading(&self.mailbox);
            } else {
                self.mailbox.release_views();
            }
            let (mut burst, end) = (0, self.output.len() + MAX_OUTPUT);
            // After some of them replies go out, and others come in.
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
            if self.output.len() >= MAX_OUTPUT {
                // Other connections have their turn between two parts of long replies.
                tokio::task::yield_now().await;
            }
            if std::future::poll_fn(|context| self.poll_events(context, has_more)).await.is_err() {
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
            && !self.is_closing
            && has_room
            && self.has_room_for_replies()
            && !self.is_strange();
        may_begin && (self.held.is_none() || self.waiting.is_empty())
    }

    /// Begins the next request that is complete; answers `false` where there is none.
    fn begin_next(&mut self) -> bool {
        if let Some(request) = self.held.take() {
            self.begin(request);
            return true;
        }
        if let Some((command, shape)) = self.script.pop_front() {
            self.begin_command(command, shape);
            return true;
        }
        match self.decoder.decode(&mut self.input) {
            Ok(Some(mut arguments)) => {
                if self.session.queued.is_some() {
                    // What is kept must not keep all that was read with it.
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

    /// Writes a reply at its place.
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

    /// Moves answers from the mailbox to the output, as far as they come in order and the client takes them.
    fn answer_waiting(&mut self) {
        let end = self.output.len() + MAX_OUTPUT;
        while self.output.len() < end && self.has_room_for_replies() {
            let bytes = match self.waiting.front() {
                None => break,
                Some(Waiting::Ready(bytes)) => bytes.len(),
                Some(Waiting::Ordered(_, bytes) | Waiting::Read(_, _, bytes, _)) => *bytes,
            };
            let delivery = match self.waiting.front() {
                Some(Waiting::Ready(_)) => None,
                _ => match self.mailbox.take() {
                    None => return,
                    Some(Delivery::Again) => {
                        let reads = self.waiting.iter().filter_map(|waiting| match waiting {
                            Waiting::Read(command, _, bytes, is_present) => Some((command, *bytes, *is_present)),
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
                (Some(Waiting::Ordered(shape, _)), Some(Delivery::Reply(Ok(reply)))) => {
                    encode_reply(&reply, &shape, self.version, &mut self.output);
                    self.waiting_ordered -= 1;
                }
                (Some(Waiting::Ordered(..)), Some(Delivery::Reply(Err(refusal)))) => {
                    ReplyWriter::new(&mut self.output, self.version).error(refusal_text(&refusal));
                    self.waiting_ordered -= 1;
                }
                (Some(Waiting::Read(command, shape, ..)), Some(Delivery::Pass(Ok(view)))) => {
                    self.read_now(&command, &shape);
                    drop(view);
                }
                (Some(Waiting::Read(_, shape, ..)), Some(Delivery::Read(result, _held))) => {
                    let before = self.output.len();
                    let result = result.map(|reply| encode_reply(&reply, &shape, self.version, &mut self.output));
                    self.tell_fault(result);
                    self.bound_reply(before);
                }
                (Some(Waiting::Read(..)), Some(Delivery::Pass(Err(refusal)))) => {
                    ReplyWriter::new(&mut self.output, self.version).error(refusal_text(&refusal));
                }
                _ => unreachable!("what is delivered is in the order of what waits"),
            }
            self.waiting_bytes -= bytes;
        }
        if self.waiting.is_empty() {
            (self.waiting_growth, self.most_growth) = (0, 0);
        }
    }

    /// Ready when something happened: bytes moved, a reply came, an operation ended.
    fn poll_events(&mut self, context: &mut Context<'_>, has_more: bool) -> Poll<Result<(), End>> {
        if self.is_late(context) {
            return Poll::Ready(Err(End::Closed));
        }
        let has_room = self.has_room_for_replies();
        // Others may have read their replies, or have taken the room meanwhile.
        let mut happened = std::mem::take(&mut self.lacks_room) && has_room;
        if !has_room {
            // Views that come later are released, too.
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
        match self.socket.poll_send(context, &mut self.output) {
            Poll::Ready(Ok(())) => happened = true,
            Poll::Ready(Err(_)) => return Poll::Ready(Err(End::Closed)),
            Poll::Pending => {}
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
            // What is left to wait for has its waker; a client that only sends is not listened to.
            self.lacks_room = !self.has_room_for_replies();
            if self.lacks_room {
                self.context.without_room.borrow_mut().push(context.waker().clone());
            }
            return Poll::Pending;
        }
        self.poll_read(context)
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<Result<(), End>> {
        if self.input.is_empty() && self.input.capacity() > KEEP_BUFFER {
            self.input = BytesMut::new();
        }
        let room = self.decoder.room(&self.input, READ_LEN);
        if !self.count_input(self.input.len() + room + self.session.bytes()) {
            self.reply(|writer| {
                writer.error("ERR other clients take all memory for long requests and transactions; try again later");
            });
            (self.is_closing, self.is_refused) = (true, true);
            return Poll::Ready(Ok(()));
        }
        // Commands that are under way keep the buffer that they came in: to ask for all of that room would take a new one for each.
        if room > READ_LEN || self.input.capacity() - self.input.len() < READ_LEN / 4 {
            self.input.reserve(room);
        }
        match tokio_util::io::poll_read_buf(Pin::new(&mut self.socket), context, &mut self.input) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Err(_)) => Poll::Ready(Err(End::Closed)),
            Poll::Ready(Ok(0)) => {
                // All complete requests have begun, or nothing would be read: what is left is to answer them.
                self.is_closing = true;
                Poll::Ready(Ok(()))
            }
            Poll::Ready(Ok(_)) => Poll::Ready(Ok(())),
        }
    }

    /// Counts a buffer of so many bytes, if that is more than usual; whether all such ones of the thread are within bounds.
    fn count_input(&mut self, bytes: usize) -> bool {
        let long = if bytes > KEEP_BUFFER { bytes } else { 0 };
        let all = self.context.long_input.get() - self.long_input + long;
        if long > self.long_input && all > MAX_LONG_INPUT {
            return false;
        }
        self.context.long_input.set(all);
        self.long_input = long;
        true
    }

    /// Whether the client, or the thread, may have more replies that wait to be read.
    fn has_room_for_replies(&self) -> bool {
        let len = self.output.len();
        let others = self.context.long_output.get() - self.long_output;
        len < MAX_OUTPUT || others + len.max(self.long_output) < MAX_LONG_OUTPUT
    }

    /// Looks at the reply to a read that begins there in the output.
    fn bound_reply(&mut self, before: usize) {
        let others = self.context.long_output.get() - self.long_output;
        let is_long = self.output.len() > before + MAX_OUTPUT;
        if is_long && others > 0 && others + self.output.len() > MAX_UNREAD {
            // Its memory goes, too.
            self.output = BytesMut::from(&self.output[..before]);
            let text =
                "ERR other clients take all memory for long replies, and have not read them yet; try again later";
            ReplyWriter::new(&mut self.output, self.version).error(text);
        }
    }

    /// Counts the output, if it is longer than each connection may have: with what has gone out, as its memory is there as long as it is.
    fn count_output(&mut self) {
        let len = self.output.len();
        let long = if len > MAX_OUTPUT { len.max(self.long_output) } else { 0 };
        if long == self.long_output {
            return;
        }
        if long == 0 {
            self.output = BytesMut::from(&self.output[..]);
        }
        let others = self.context.long_output.get() - self.long_output;
        self.context.long_output.set(others + long);
        if long < std::mem::replace(&mut self.long_output, long) {
            self.context.without_room.take().into_iter().for_each(Waker::wake);
        }
    }

    /// A fault as a client sees it: the file and offset are for the administrator, and tell nothing secret.
    fn fault_text(&self, fault: &Fault) -> String {
        match fault {
            Fault::Full { .. } => format!("DISKFULL {fault}"),
            Fault::Corrupt { .. } => {
                self.context.server.replica.met_damage(fault);
                format!("DAMAGED {fault}")
            }
            _ => format!("ERR {fault}"),
        }
    }

    fn end_operation(&mut self, result: OperationResult) {
        match result {
            OperationResult::Reply(Ok(reply), shape) => {
                let before = self.output.len();
                encode_reply(&reply, &shape, self.version, &mut self.output);
                self.bound_reply(before);
            }
            OperationResult::Reply(Err(fault), _) => {
                let text = self.fault_text(&fault);
                self.reply(|writer| writer.error(text));
            }
            OperationResult::Frame(frame) => self.reply(|writer| frame.write(writer)),
            OperationResult::Submit(command, shape) => self.submit(command, shape, false),
            OperationResult::Watch(Ok(found)) => self.watched(found),
            OperationResult::Watch(Err(refusal)) => self.fail_watch(refusal_text(&refusal)),
            OperationResult::Refused(refusal) => self.reply(|writer| writer.error(refusal_text(&refusal))),
            OperationResult::Close => self.is_closing = true,
        }
    }
}

/// What a command and its arguments may take in all: they must fit a batch.
fn max_request_len(context: &ThreadContext) -> usize {
    context.server.replica.max_batch_len()
}

fn refusal_text(refusal: &Refusal) -> String {
    match refusal {
        Refusal::DiskFull(what) => format!("DISKFULL {what}"),
        Refusal::NoMajority(what) => format!("CLUSTERDOWN {what}"),
        Refusal::Late(what) => format!("ERR {what}"),
        Refusal::CatchingUp(what) => format!("TRYAGAIN {what}"),
        Refusal::ShuttingDown => format!("ERR {refusal}"),
    }
}
