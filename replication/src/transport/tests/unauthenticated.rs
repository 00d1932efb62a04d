//! Tests of unauthenticated peers: foreign protocols, floods and replay attacks.

use super::certificates::Authority;
use super::cluster::{Member, address, agreement, linger, open_all, options, plaintext, replica, tapped, until};
use crate::transport::negotiation::tests::applicant;
use crate::transport::pending_handshakes::{MAX_PENDING_HANDSHAKES, MAX_TURNS};
use crate::transport::{Channel, TransportEvent, TransportOptions, frame};
use crate::types::wire::WireVersions;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

/// A raw TCP connection.
struct Raw {
    socket: TcpStream,
    received: Vec<u8>,
    is_closed: bool,
}

impl Raw {
    fn connect(to: &Member) -> Raw {
        Raw::over(TcpStream::connect(address(to)).unwrap())
    }

    fn over(socket: TcpStream) -> Raw {
        socket.set_nonblocking(true).unwrap();
        Raw { socket, received: Vec::new(), is_closed: false }
    }

    fn say(&mut self, bytes: &[u8]) {
        // Ignore bytes that do not fit or that follow the close.
        let _ = self.socket.write(bytes);
    }

    fn say_frame(&mut self, body: &[u8]) {
        self.say(&[&frame::head(&[body])[..], body].concat());
    }

    fn step(&mut self) {
        let mut buffer = [0; 4096];
        while !self.is_closed {
            match self.socket.read(&mut buffer) {
                Ok(len) if len > 0 => self.received.extend_from_slice(&buffer[..len]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                _ => self.is_closed = true,
            }
        }
    }

    fn has_received(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.received).contains(text)
    }
}

fn hello(versions: WireVersions) -> Vec<u8> {
    applicant(2, 1, None).hello.encode(versions)
}

/// Returns the first flight of a TLS handshake.
fn client_hello() -> Vec<u8> {
    let mut bytes = Vec::new();
    Authority::ours().replica().dial().unwrap().write_tls(&mut bytes).unwrap();
    bytes
}

/// Shortens the handshake timeout.
fn impatient(options: TransportOptions) -> TransportOptions {
    TransportOptions { handshake_deadline: Duration::from_millis(300), ..options }
}

/// Lengthens the handshake timeout.
fn patient(options: TransportOptions) -> TransportOptions {
    TransportOptions { handshake_deadline: Duration::from_secs(600), ..options }
}

/// Connects from an address other than the usual one.
fn connect_from_elsewhere(to: &Member) -> Raw {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.bind(&std::net::SocketAddr::from(([127, 0, 0, 2], 0)).into()).unwrap();
    socket.connect(&address(to).into()).unwrap();
    Raw::over(socket.into())
}

#[test]
fn foreign_protocol_is_disconnected() {
    let mut one = Member::new(plaintext(1));
    let hellos: [&[u8]; 4] = [
        b"GET / HTTP/1.1\r\nHost: skink\r\n\r\n",
        &[0; 100],
        &[0xff; 100],
        // The right magic, and a wrong checksum.
        b"\x2f\0\0\0\0\0\0\0SKINKREP\x01\0\x01\0\0\x02\x01aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
    ];
    for bytes in hellos {
        let mut raw = Raw::connect(&one);
        raw.say(bytes);
        until(&mut [&mut one], |_| {
            raw.step();
            raw.is_closed
        });
        assert!(raw.received.is_empty(), "the client learns nothing");
    }
    assert_eq!(one.warnings().len(), 1, "reported once");
    assert!(one.has_warning(&["a connection from 127.0.0.1: it does not speak the replication protocol"]));
}

#[test]
fn port_probe_causes_no_warning() {
    let mut one = Member::new(options(1));
    drop(Raw::connect(&one));
    linger(&mut [&mut one], Duration::from_millis(50));
    assert_eq!((one.transport.pending_handshakes.len(), one.warnings()), (0, vec![]));
}

#[test]
fn incomplete_handshake_times_out() {
    let mut one = Member::new(impatient(options(1)));
    let mut raws: Vec<Raw> = (0..3).map(|_| Raw::connect(&one)).collect();
    raws[1].say(&client_hello());
    raws[2].say(&client_hello()[..20]);
    until(&mut [&mut one], |_| {
        raws.iter_mut().for_each(Raw::step);
        raws.iter().all(|raw| raw.is_closed)
    });
    assert!(one.has_warning(&["a connection from 127.0.0.1: it was not authenticated in time"]));
    assert_eq!(one.transport.pending_handshakes.len(), 0);
}

#[test]
fn unsupported_version_is_reported() {
    let mut one = Member::new(TransportOptions { versions: WireVersions::new(9, 9), ..plaintext(1) });
    let mut raw = Raw::connect(&one);
    raw.say_frame(&hello(WireVersions::new(7, 8)));
    until(&mut [&mut one], |_| {
        raw.step();
        raw.is_closed
    });
    assert!(raw.has_received(
        "replica 1 supports version 9 of the replication protocol, and the dialing replica versions 7 to 8: skink 0.5"
    ));
    assert!(one.has_warning(&[
        "the peer supports versions 7 to 8 of the replication protocol, and this replica version 9: skink 0.5"
    ]));
}

#[test]
#[ignore = "slow: takes several seconds"]
fn sessions_open_during_connection_flood() {
    let (mut one, mut two) = (Member::new(options(1)), Member::new(options(2)));
    let mut raws: Vec<Raw> = Vec::new();
    for number in 0..300 {
        let mut raw = Raw::connect(&one);
        if number % 2 == 0 {
            raw.say(&client_hello());
        }
        raws.push(raw);
        one.poll();
        assert!(one.transport.pending_handshakes.len() <= MAX_PENDING_HANDSHAKES);
    }
    open_all(&mut [&mut one, &mut two], &[1, 2]);
    until(&mut [&mut one, &mut two], |members| members[0].session(2).is_some() && members[1].session(1).is_some());
    raws.iter_mut().for_each(Raw::step);
    assert!(raws[..200].iter().all(|raw| raw.is_closed), "the oldest were evicted");
    assert!(!one.has(|event| matches!(event, TransportEvent::Discovered { .. })));
}

#[test]
fn flood_does_not_evict_other_addresses() {
    let mut one = Member::new(patient(options(1)));
    let mut slow = Raw::connect(&one);
    let flood = (0..3 * MAX_PENDING_HANDSHAKES).map(|_| {
        let raw = connect_from_elsewhere(&one);
        one.poll();
        raw
    });
    let _flood: Vec<_> = flood.collect();
    slow.say(&client_hello());
    until(&mut [&mut one], |_| {
        slow.step();
        assert!(!slow.is_closed);
        !slow.received.is_empty()
    });
    assert_eq!(one.warnings(), ["a connection from 127.0.0.2: too many connections are waiting to authenticate"]);
}

#[test]
fn round_advances_few_handshakes_and_prefers_quiet_addresses() {
    let mut one = Member::new(patient(options(1)));
    let mut raws: Vec<Raw> = (0..5 * MAX_TURNS).map(|_| connect_from_elsewhere(&one)).collect();
    raws.push(Raw::connect(&one));
    until(&mut [&mut one], |members| members[0].transport.pending_handshakes.len() == raws.len());
    raws.iter_mut().for_each(|raw| raw.say(&client_hello()));
    let mut rounds = 0;
    until(&mut [&mut one], |_| {
        raws.iter_mut().for_each(Raw::step);
        let answered = raws.iter().filter(|raw| !raw.received.is_empty()).count();
        assert!(answered <= rounds * MAX_TURNS, "{answered} in {rounds} rounds");
        assert!(answered < 3 * MAX_TURNS || !raws[5 * MAX_TURNS].received.is_empty(), "the newest is not last");
        rounds += 1;
        answered == raws.len()
    });
}

#[test]
fn endless_tls_handshake_is_cut_off() {
    let mut one = Member::new(patient(options(1)));
    let mut raw = Raw::connect(&one);
    // A client hello that claims 65,000 bytes, and its first 40,000 in records of 4,000.
    let message = [&[1, 0, 0xfd, 0xe8][..], &[0; 39_996]].concat();
    message.chunks(4000).for_each(|piece| raw.say(&[&[0x16, 3, 1, 0x0f, 0xa0], piece].concat()));
    until(&mut [&mut one], |members| members[0].has_warning(&["its TLS handshake is too long"]));
}

#[test]
fn truncated_first_frame_is_reported() {
    let mut one = Member::new(options(1));
    Raw::connect(&one).say(&client_hello()[..5]);
    until(&mut [&mut one], |members| members[0].has_warning(&["a connection from 127.0.0.1: it closed"]));
}

#[test]
fn oversized_handshake_frame_is_not_read() {
    let mut one = Member::new(plaintext(1));
    let mut raw = Raw::connect(&one);
    // The frame claims a length that a session allows, but a handshake does not.
    raw.say(&[&(1_u32 << 20).to_le_bytes()[..], &[7; 60_000]].concat());
    until(&mut [&mut one], |_| {
        raw.step();
        raw.is_closed
    });
    assert!(raw.received.is_empty());
}

#[test]
fn dialer_rejects_invalid_answers() {
    // No answer, garbage, an unsupported version, and a truncated welcome.
    let answers: [(&[u8], &str); 4] = [
        (b"", "did not answer in time"),
        (b"\x07garbage", "does not speak the replication protocol"),
        (b"\x01\x63\0\x62\0\x05\x05", "supports versions 98 to 99"),
        (b"\x01\x09\0\x01\0\x05", "does not speak the replication protocol"),
    ];
    for (answer, text) in answers {
        let mut two = Member::new(impatient(plaintext(2)));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        two.transport.set_peers([(replica(1), to.to_string())].into());
        two.transport.open_sessions(agreement(), 1);
        two.poll();
        let mut raw = Raw::over(listener.accept().unwrap().0);
        if !answer.is_empty() {
            raw.say_frame(answer);
        }
        let place = format!("no session with replica 1 at {to}");
        until(&mut [&mut two], |members| members[0].has_warning(&[&place, text]));
    }
}

#[test]
fn replayed_traffic_opens_no_session() {
    let (mut one, mut two, mut tap) = tapped(options(1), options(2));
    for number in 0..10_u8 {
        two.send(1, Channel::Control, &[number; 100]);
        two.send(1, Channel::Heartbeat, &[number]);
    }
    until(&mut [&mut one, &mut two], |members| {
        tap.step();
        members[0].bodies(2, Channel::Control).len() == 10 && members[0].bodies(2, Channel::Heartbeat).len() == 10
    });
    let recorded: Vec<Vec<u8>> = tap.links.iter().map(|link| link.there.recorded.clone()).collect();
    let session = one.session(2);
    let seen = one.events.len();
    let mut raws: Vec<Raw> = recorded.iter().map(|_| Raw::connect(&one)).collect();
    raws.iter_mut().zip(&recorded).for_each(|(raw, bytes)| raw.say(bytes));
    until(&mut [&mut one, &mut two], |_| {
        tap.step();
        raws.iter_mut().for_each(Raw::step);
        raws.iter().all(|raw| raw.is_closed)
    });
    assert_eq!(one.session(2), session, "the open session is unaffected");
    let is_warning = |event: &TransportEvent| matches!(event, TransportEvent::Warning { .. });
    assert!(one.events[seen..].iter().all(is_warning), "{:?}", &one.events[seen..]);
    assert!(one.has_warning(&["a connection from 127.0.0.1: a TLS record was corrupted or modified"]));
}
