//! One connection, which sends a batch and receives its replies.

use super::{LoadError, Wait};
use crate::resp::{self, Reply};
use crate::workload::{KEY_BYTES, Workload};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// `WAIT 1` with a timeout of 10 s. That far exceeds any latency, so reaching it counts as a refusal.
const WAIT_REQUEST: &[u8] = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$5\r\n10000\r\n";

/// The expected reply to a request.
#[derive(Debug, Clone, Copy)]
enum Expected {
    Written {
        keys: u64,
    },
    Deleted {
        keys: u64,
    },
    /// A write that counts only once the following WAIT is answered.
    WrittenLocally,
    /// The number of replicas that have the writes before it.
    Replicated {
        writes: u64,
    },
    Value {
        number: u64,
    },
    /// Strings or integers. The last reply to a template counts as its request.
    Any {
        is_last: bool,
    },
}

/// The result of one socket read.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Progress {
    /// Answered requests. A write that is followed by WAIT counts when WAIT is answered.
    pub replies: u64,
    /// Reads and deletions among them that found no value.
    pub missing: u64,
    /// The server closed the connection.
    pub closed: bool,
}

#[derive(Debug)]
pub(super) struct Connection {
    stream: TcpStream,
    /// Bytes of the batch, of which the first `written` are sent.
    out: Vec<u8>,
    written: usize,
    /// The start of an incomplete reply.
    partial: Vec<u8>,
    expected: VecDeque<Expected>,
    /// Writes that the next WAIT covers.
    unreplicated: u64,
    batch_sent: Instant,
    set_prefix: Vec<u8>,
    get_prefix: Vec<u8>,
    key_prefix: Vec<u8>,
    value_prefix: Vec<u8>,
}

impl Connection {
    pub fn connect(address: SocketAddr, value_bytes: usize, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let mut value_prefix = b"\r\n".to_vec();
        resp::append_length(&mut value_prefix, b'$', value_bytes);
        Ok(Self {
            stream,
            out: Vec::new(),
            written: 0,
            partial: Vec::new(),
            expected: VecDeque::new(),
            unreplicated: 0,
            batch_sent: Instant::now(),
            set_prefix: format!("*3\r\n$3\r\nSET\r\n${KEY_BYTES}\r\n").into_bytes(),
            get_prefix: format!("*2\r\n$3\r\nGET\r\n${KEY_BYTES}\r\n").into_bytes(),
            key_prefix: format!("${KEY_BYTES}\r\n").into_bytes(),
            value_prefix,
        })
    }

    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    pub fn append_set(&mut self, workload: &Workload, number: u64, version: u64, wait: Wait) {
        self.out.extend_from_slice(&self.set_prefix);
        self.append_pair(workload, number, version);
        if wait == Wait::Never {
            self.expected.push_back(Expected::Written { keys: 1 });
            return;
        }
        self.expected.push_back(Expected::WrittenLocally);
        self.unreplicated += 1;
        if wait == Wait::AfterEach {
            self.append_wait();
        }
    }

    fn append_pair(&mut self, workload: &Workload, number: u64, version: u64) {
        self.out.extend_from_slice(&workload.key(number));
        self.out.extend_from_slice(&self.value_prefix);
        workload.append_value(number, version, &mut self.out);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Appends one MSET of these key numbers and versions.
    pub fn append_multi_set(&mut self, workload: &Workload, writes: &[(u64, u64)]) {
        resp::append_length(&mut self.out, b'*', 1 + 2 * writes.len());
        self.out.extend_from_slice(b"$4\r\nMSET\r\n");
        for (number, version) in writes {
            self.out.extend_from_slice(&self.key_prefix);
            self.append_pair(workload, *number, *version);
        }
        self.expected.push_back(Expected::Written { keys: writes.len() as u64 });
    }

    /// Appends one DEL of the keys of these writes.
    pub fn append_delete(&mut self, workload: &Workload, writes: &[(u64, u64)]) {
        let keys: Vec<_> = writes.iter().map(|(number, _)| workload.key(*number)).collect();
        let arguments: Vec<&[u8]> = [&b"DEL"[..]].into_iter().chain(keys.iter().map(|key| &key[..])).collect();
        resp::append_request(&mut self.out, &arguments);
        self.expected.push_back(Expected::Deleted { keys: keys.len() as u64 });
    }

    pub fn append_template(&mut self, workload: &Workload, template: &str, number: u64, version: u64) {
        let mut commands = template.split(';').peekable();
        while let Some(command) = commands.next() {
            let arguments = workload.expand(command, number, version);
            resp::append_request(&mut self.out, &arguments.iter().map(Vec::as_slice).collect::<Vec<_>>());
            self.expected.push_back(Expected::Any { is_last: commands.peek().is_none() });
        }
    }

    /// Appends a WAIT, so that the preceding writes count once a replica has them. Does nothing if there are none.
    pub fn append_wait(&mut self) {
        if self.unreplicated > 0 {
            self.out.extend_from_slice(WAIT_REQUEST);
            self.expected.push_back(Expected::Replicated { writes: self.unreplicated });
            self.unreplicated = 0;
        }
    }

    pub fn append_get(&mut self, workload: &Workload, number: u64) {
        self.out.extend_from_slice(&self.get_prefix);
        self.out.extend_from_slice(&workload.key(number));
        self.out.extend_from_slice(b"\r\n");
        self.expected.push_back(Expected::Value { number });
    }

    /// Returns whether every reply to the last batch has arrived.
    pub fn is_idle(&self) -> bool {
        self.expected.is_empty()
    }

    pub fn batch_sent(&self) -> Instant {
        self.batch_sent
    }

    /// Starts the batch's clock, at `due` if given, and sends as much as the socket accepts. Returns true if everything
    /// was sent.
    pub fn send_batch(&mut self, due: Option<Instant>) -> io::Result<bool> {
        self.batch_sent = due.unwrap_or_else(Instant::now);
        self.continue_sending()
    }

    /// Sends more of the batch. Returns true if everything was sent.
    pub fn continue_sending(&mut self) -> io::Result<bool> {
        while self.written < self.out.len() {
            match self.stream.write(&self.out[self.written..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(bytes) => self.written += bytes,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.out.clear();
        self.written = 0;
        Ok(true)
    }

    /// Reads from the socket once and checks the replies. `chunk` is scratch space that all connections share.
    pub fn receive(&mut self, workload: &Workload, chunk: &mut [u8]) -> Result<Progress, LoadError> {
        let mut progress = Progress::default();
        let read = match self.stream.read(chunk) {
            Ok(read) => read,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                return Ok(progress);
            }
            Err(error) => return Err(error.into()),
        };
        if read == 0 {
            progress.closed = true;
            return Ok(progress);
        }
        if self.partial.is_empty() {
            let consumed = take_replies(&chunk[..read], &mut self.expected, workload, &mut progress)?;
            self.partial.extend_from_slice(&chunk[consumed..read]);
        } else {
            self.partial.extend_from_slice(&chunk[..read]);
            let consumed = take_replies(&self.partial, &mut self.expected, workload, &mut progress)?;
            self.partial.drain(..consumed);
        }
        Ok(progress)
    }
}

/// Checks the complete replies at the start of `input`, and returns their length in bytes.
fn take_replies(
    input: &[u8],
    expected: &mut VecDeque<Expected>,
    workload: &Workload,
    progress: &mut Progress,
) -> Result<usize, LoadError> {
    let mut consumed = 0;
    while let Some((reply, length)) = resp::parse_reply(&input[consumed..])? {
        consumed += length;
        progress.replies += match (expected.pop_front(), reply) {
            (Some(Expected::Written { keys }), Reply::Simple(_)) => keys,
            (Some(Expected::Deleted { keys }), Reply::Integer(found)) => {
                progress.missing += keys.saturating_sub(found.unsigned_abs());
                keys
            }
            (Some(Expected::WrittenLocally), Reply::Simple(_)) => 0,
            (Some(Expected::Replicated { .. }), Reply::Integer(0)) => {
                return Err(LoadError::Refused("WAIT: no replica has the write".to_owned()));
            }
            (Some(Expected::Replicated { writes }), Reply::Integer(_)) => writes,
            (Some(Expected::Value { .. }), Reply::Null) => {
                progress.missing += 1;
                1
            }
            (Some(Expected::Value { number }), Reply::Bulk(value)) => {
                workload.check_header(number, value).ok_or(LoadError::WrongValue(number))?;
                1
            }
            (Some(Expected::Any { is_last }), Reply::Simple(_) | Reply::Integer(_) | Reply::Bulk(_)) => is_last.into(),
            (Some(Expected::Any { is_last }), Reply::Array(len @ 1..=1000)) => {
                (0..len).for_each(|from_end| expected.push_front(Expected::Any { is_last: is_last && from_end == 0 }));
                0
            }
            (Some(_), Reply::Error(text)) => {
                return Err(LoadError::Refused(String::from_utf8_lossy(text).into_owned()));
            }
            (request, reply) => return Err(LoadError::Unexpected(format!("{reply:?} to {request:?}"))),
        };
    }
    Ok(consumed)
}
