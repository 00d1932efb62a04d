//! The clients of a bare server: their requests are counted, and answered with `+OK` when the server says so.

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;

/// Bytes of a read, as the load generator's.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// The slots of the listening socket, and of those that are no clients'.
const LISTENER: u64 = u64::MAX;
const OTHER: u64 = u64::MAX - 1;

pub(super) struct Clients {
    listener: TcpListener,
    epoll: OwnedFd,
    /// A slot is never used again, as answers may still wait for it.
    connections: Vec<Option<Connection>>,
    events: Vec<Event>,
    chunk: Vec<u8>,
}

struct Connection {
    stream: TcpStream,
    /// Start of a request whose end hasn't come yet.
    partial: Vec<u8>,
}

/// Answers that are not sent yet.
#[derive(Default)]
pub(super) struct Answers {
    bytes: Vec<u8>,
    /// Slots of connections, and where their bytes end.
    ends: Vec<(usize, usize)>,
}

impl Clients {
    pub(super) fn listen(port: u16) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        listener.set_nonblocking(true)?;
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&epoll, &listener, EventData::new_u64(LISTENER), EventFlags::IN)?;
        let (chunk, events) = (vec![0; CHUNK_BYTES], Vec::with_capacity(1024));
        Ok(Self { listener, epoll, connections: Vec::new(), events, chunk })
    }

    /// Lets this socket end a wait, too: when something comes, and when it has room again.
    pub(super) fn also_wait_for(&self, stream: &TcpStream) -> io::Result<()> {
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::ET;
        Ok(epoll::add(&self.epoll, stream, EventData::new_u64(OTHER), flags)?)
    }

    /// Waits until something comes, and gives the bytes of whole requests to `keep`.
    pub(super) fn gather(&mut self, mut keep: impl FnMut(&[u8])) -> io::Result<Answers> {
        self.events.clear();
        match epoll::wait(&self.epoll, spare_capacity(&mut self.events), None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut answers = Answers::default();
        for index in 0..self.events.len() {
            let data = self.events[index].data;
            match data.u64() {
                LISTENER => self.accept()?,
                OTHER => {}
                slot => self.receive(slot as usize, &mut keep, &mut answers),
            }
        }
        Ok(answers)
    }

    pub(super) fn answer(&mut self, answers: &Answers) {
        let mut start = 0;
        for &(slot, end) in &answers.ends {
            let bytes = &answers.bytes[std::mem::replace(&mut start, end)..end];
            // Answers are short and clients read them before they ask again: they fit into the socket's buffer.
            self.connections[slot].take_if(|connection| connection.stream.write_all(bytes).is_err());
        }
    }

    fn accept(&mut self) -> io::Result<()> {
        loop {
            let stream = match self.listener.accept() {
                Ok((stream, _)) => stream,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            };
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            epoll::add(&self.epoll, &stream, EventData::new_u64(self.connections.len() as u64), EventFlags::IN)?;
            self.connections.push(Some(Connection { stream, partial: Vec::new() }));
        }
    }

    fn receive(&mut self, slot: usize, keep: &mut impl FnMut(&[u8]), answers: &mut Answers) {
        let Some(connection) = &mut self.connections[slot] else { return };
        let bytes = match connection.stream.read(&mut self.chunk) {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return,
            Ok(0) | Err(_) => {
                self.connections[slot] = None;
                return;
            }
            Ok(read) => &self.chunk[..read],
        };
        let before = answers.bytes.len();
        if connection.partial.is_empty() {
            let consumed = answer(bytes, &mut answers.bytes);
            keep(&bytes[..consumed]);
            connection.partial.extend_from_slice(&bytes[consumed..]);
        } else {
            connection.partial.extend_from_slice(bytes);
            let consumed = answer(&connection.partial, &mut answers.bytes);
            keep(&connection.partial[..consumed]);
            connection.partial.drain(..consumed);
        }
        if answers.bytes.len() > before {
            answers.ends.push((slot, answers.bytes.len()));
        }
    }
}

/// Answers whole requests at the start of `input` and returns their length.
fn answer(input: &[u8], out: &mut Vec<u8>) -> usize {
    let mut consumed = 0;
    while let Some(length) = request_bytes(&input[consumed..]) {
        let is_ping = input[consumed..].starts_with(b"*1\r\n$4\r\nPING");
        out.extend_from_slice(if is_ping { b"+PONG\r\n" } else { b"+OK\r\n" });
        consumed += length;
    }
    consumed
}

/// Length of the request at the start of `input`, an array of bulk strings; none if its end hasn't come.
pub(super) fn request_bytes(input: &[u8]) -> Option<usize> {
    let (count, mut at) = number(input, 0)?;
    for _ in 0..count {
        let (length, start) = number(input, at)?;
        at = start + length + 2;
    }
    (at <= input.len()).then_some(at)
}

/// The number in the line at `at`, behind the line's first byte, and where the next line begins.
pub(super) fn number(input: &[u8], at: usize) -> Option<(usize, usize)> {
    let mut number = 0;
    for (offset, byte) in input.get(at + 1..)?.iter().enumerate() {
        match byte {
            b'0'..=b'9' => number = number * 10 + usize::from(byte - b'0'),
            _ => return Some((number, at + 1 + offset + 2)),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_requests_are_answered_and_the_rest_is_left() {
        let mut out = Vec::new();
        let input = b"*1\r\n$4\r\nPING\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$10\r\n0123456789\r\n*1\r\n$4\r\nPI";
        assert_eq!(answer(input, &mut out), input.len() - 10);
        assert_eq!(out, b"+PONG\r\n+OK\r\n");
        for end in 0..14 {
            assert_eq!(answer(&input[..end], &mut Vec::new()), 0, "{end} bytes");
        }
    }
}
