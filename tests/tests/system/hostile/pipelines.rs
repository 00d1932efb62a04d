//! Clients that send a whole pipeline before they read any reply.

use super::attack;
use skink_tests::cluster::wait_until;
use skink_tests::wire::{pipeline, request};
use skink_tests::{Server, Watchdog, Wire};
use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::time::Duration;

/// With a long key, few requests exceed the socket buffers.
const KEY: &[u8] = &[b'k'; 2000];
const VALUE: &[u8] = &[b'v'; 10_000];

fn start(mib: u64) -> Server {
    let server = Server::start_with_memory(mib, &["--io-threads", "1"]);
    assert_eq!(server.wire().call(&[b"SET", KEY, VALUE]), b"+OK\r\n");
    server
}

fn gets(count: usize) -> Vec<u8> {
    request(&[b"GET", KEY]).repeat(count)
}

fn expect_values(wire: &mut Wire, count: usize) {
    let expected = [b"$10000\r\n", VALUE, b"\r\n"].concat();
    (0..count).for_each(|_| assert!(wire.reply() == expected));
}

/// The replies to the reads, or all the requests, would not fit in the memory.
#[test]
#[ignore = "needs root and a memory cgroup"]
fn server_holds_the_cheaper_of_requests_and_replies() {
    let _watchdog = Watchdog::minutes(5, "server_holds_the_cheaper_of_requests_and_replies");
    let server = start(1024);
    let (mut reading, mut writing) = (server.wire(), server.wire());
    reading.send(&gets(40_000));
    writing.send(&gets(1000));
    // A write whose condition fails needs no disk space.
    let set = request(&[b"SET", b"none", &vec![b'v'; 1 << 20], b"XX"]);
    (0..300).for_each(|_| writing.send(&set));
    writing.finish();
    expect_values(&mut writing, 1000);
    assert_eq!(writing.rest(), b"$-1\r\n".repeat(300));
    expect_values(&mut reading, 40_000);
}

#[test]
#[ignore = "needs root and a memory cgroup"]
fn pipeline_is_answered_behind_a_wait_and_up_to_its_last_valid_request() {
    let _watchdog = Watchdog::minutes(5, "pipeline_is_answered_behind_a_wait_and_up_to_its_last_valid_request");
    let server = start(1024);
    let mut waiting = server.wire();
    waiting.send(&[pipeline(&["BLPOP list 0"]), request(&[b"SELECT", &vec![b'x'; 1 << 20]]).repeat(70)].concat());
    server.wire().exchange("RPUSH list job", ":1");
    waiting.exchange("", &("*2 list job; ".to_string() + &"-ERR value is not; ".repeat(70)));

    let too_many = "-ERR Protocol error: invalid multibulk length, at most 1048576 arguments";
    for (last, reply) in [("QUIT\r\n", "+OK"), ("*1048577\r\n", too_many)] {
        let mut wire = server.wire();
        wire.send(&[gets(2000), last.into(), gets(25_000)].concat());
        expect_values(&mut wire, 2000);
        wire.exchange("", reply);
        assert_eq!(wire.rest(), b"");
    }
    wait_until("the log line", || server.log().contains("split the command"), || server.log());
}

#[test]
#[ignore = "needs root and a memory cgroup"]
fn endless_pipeline_is_disconnected_unless_its_client_reads() {
    let _watchdog = Watchdog::minutes(5, "endless_pipeline_is_disconnected_unless_its_client_reads");
    let send_for_ever = |wire: &Wire| {
        let (mut stream, requests) = (wire.stream(), gets(100));
        std::iter::repeat_with(|| stream.write_all(&requests)).find_map(Result::err).unwrap().kind()
    };
    attack(&mut start(1024), |server| {
        let (mut stuck, slow) = (server.wire(), server.wire());
        // The blocking command gives way, and then the client meets the limit on unread replies.
        stuck.send(&pipeline(&["BLPOP list 0"]));
        std::thread::scope(|scope| {
            let (slow_sender, stuck_sender) =
                (scope.spawn(|| send_for_ever(&slow)), scope.spawn(|| send_for_ever(&stuck)));
            let other = scope.spawn(|| {
                wait_until("the refusal", || server.log().contains("too many requests are waiting"), || server.log());
                let mut wire = server.wire();
                wire.send(&gets(5000));
                expect_values(&mut wire, 5000);
                assert_eq!(wire.call(&[b"SET", b"long", &vec![b'v'; 15 << 20]]), b"+OK\r\n");
            });
            while !stuck_sender.is_finished() {
                slow.stream().read_exact(&mut vec![0; 64 << 10]).unwrap();
                std::thread::sleep(Duration::from_millis(200));
            }
            // More than the socket buffers hold shows that the slow reader is still served.
            let rest = slow.stream().read_exact(&mut vec![0; 50 << 20]);
            let _ = slow.stream().shutdown(Shutdown::Both);
            rest.unwrap();
            assert!(matches!(stuck_sender.join().unwrap(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe));
            slow_sender.join().unwrap();
            other.join().unwrap();
        });
        assert!(server.log().contains("its pipeline exceeds the memory budget"), "{}", server.log());
    });
}
