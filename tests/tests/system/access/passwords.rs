//! Passwords: replies before authentication, and password rotation.

use super::{PASSWORD, secret};
use skink_tests::wire::request;
use skink_tests::{RedisServer, Server, Watchdog};

const WRONG: &[u8] = b"-WRONGPASS invalid username-password pair or user is disabled.\r\n";
const UNKNOWN: &[u8] = b"-NOAUTH Authentication required.\r\n";

#[test]
#[ignore = "needs redis72-server"]
fn authentication_replies_match_redis() {
    let _watchdog = Watchdog::minutes(5, "authentication_replies_match_redis");
    let folder = tempfile::tempdir().unwrap();
    let passwords = secret(folder.path(), "passwords", PASSWORD);
    let skink = Server::start(&["--password-file", passwords.to_str().unwrap()]);
    let redis = RedisServer::start_with(&["--requirepass", PASSWORD]);
    let (mut skink, mut redis) = (skink.wire(), redis.wire());
    let requests: [&[&str]; 29] = [
        &["GET", "k"],
        &["SET", "k"],
        &["NONSENSE", "k"],
        &["PING"],
        &["CLIENT", "SETNAME", "ann"],
        &["COMMAND", "DOCS"],
        &["HELLO", "2"],
        &["HELLO", "3"],
        &["HELLO", "9"],
        &["HELLO", "2", "AUTH", "ann", PASSWORD],
        &["HELLO", "2", "AUTH", "default", "wrong", "NONSENSE"],
        &["HELLO", "2", "NONSENSE"],
        &["AUTH"],
        &["AUTH", "wrong"],
        &["AUTH", "ann", PASSWORD],
        &["AUTH", "default", "wrong"],
        &["MULTI"],
        &["GET", "k"],
        &["AUTH", PASSWORD],
        &["GET", "k"],
        &["AUTH", "wrong"],
        &["GET", "k"],
        &["MULTI"],
        &["AUTH", "default", PASSWORD],
        &["EXEC"],
        &["RESET"],
        &["GET", "k"],
        &["AUTH", "default", PASSWORD],
        &["GET", "k"],
    ];
    for words in requests {
        let bytes = request(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
        skink.send(&bytes);
        redis.send(&bytes);
        let (ours, theirs) = (skink.reply(), redis.reply());
        assert_eq!(ours.escape_ascii().to_string(), theirs.escape_ascii().to_string(), "{words:?}");
    }
    // Redis leaves this error out of its reply.
    skink.exchange("MULTI; AUTH wrong; EXEC", "+OK; +QUEUED; *1 -WRONGPASS");
}

#[test]
fn auth_and_commands_can_share_pipeline() {
    let _watchdog = Watchdog::minutes(5, "auth_and_commands_can_share_pipeline");
    let folder = tempfile::tempdir().unwrap();
    let passwords = secret(folder.path(), "passwords", PASSWORD);
    let server = Server::start(&["--password-file", passwords.to_str().unwrap()]);
    let long = vec![b'x'; 1 << 20];
    let set = request(&[b"SET", b"k", &long]);
    let mut wire = server.wire();
    wire.send(&[request(&[b"AUTH", PASSWORD.as_bytes()]), set.clone(), request(&[b"STRLEN", b"k"])].concat());
    assert_eq!(
        [wire.reply(), wire.reply(), wire.reply()],
        [b"+OK\r\n".to_vec(), b"+OK\r\n".to_vec(), b":1048576\r\n".to_vec()]
    );
    // Unauthenticated clients may not send large requests.
    let mut unauthenticated = server.wire();
    let _ = unauthenticated.try_send(&set);
    assert!(unauthenticated.reply().starts_with(b"-ERR Protocol error"));
    assert_eq!(unauthenticated.rest(), b"");
}

#[test]
fn passwords_change_while_clients_are_connected() {
    let _watchdog = Watchdog::minutes(5, "passwords_change_while_clients_are_connected");
    let folder = tempfile::tempdir().unwrap();
    let passwords = secret(folder.path(), "passwords", PASSWORD);
    let server = Server::start(&["--password-file", passwords.to_str().unwrap()]);
    let auth = |password: &str| server.wire().call(&[b"AUTH", password.as_bytes()]);
    let mut old = server.wire();
    assert_eq!(old.call(&[b"AUTH", PASSWORD.as_bytes()]), b"+OK\r\n");
    let new = "another password of tests";
    assert_eq!(auth(new), WRONG);
    secret(folder.path(), "passwords", &format!("{PASSWORD}\n{new}\n"));
    assert_eq!([auth(new), auth(PASSWORD)], [b"+OK\r\n", b"+OK\r\n"]);
    // An invalid file leaves the current passwords in effect.
    secret(folder.path(), "passwords", "short");
    assert_eq!(auth(new), b"+OK\r\n");
    skink_tests::cluster::wait_until(
        "the warning",
        || server.log().contains("the password in line 1 of "),
        || server.log(),
    );
    secret(folder.path(), "passwords", new);
    assert_eq!(auth(PASSWORD), WRONG);
    assert_eq!(old.call(&[b"SET", b"k", b"v"]), b"+OK\r\n");
    assert_eq!(server.wire().call(&[b"GET", b"k"]), UNKNOWN);
    assert!(!server.log().contains(PASSWORD) && !server.log().contains(new));
}

#[test]
fn unauthenticated_clients_cannot_exhaust_request_memory() {
    let _watchdog = Watchdog::minutes(5, "unauthenticated_clients_cannot_exhaust_request_memory");
    let folder = tempfile::tempdir().unwrap();
    let passwords = secret(folder.path(), "passwords", PASSWORD);
    let server = Server::start(&["--password-file", passwords.to_str().unwrap(), "--io-threads", "1"]);
    let known = || {
        let mut wire = server.wire();
        assert_eq!(wire.call(&[b"AUTH", PASSWORD.as_bytes()]), b"+OK\r\n");
        wire
    };
    // Leave one MiB of the I/O thread's request budget, so that a few unauthenticated clients could exhaust it.
    let mut wires: Vec<_> = (0..17).map(|_| known()).collect();
    for wire in &mut wires {
        assert_eq!(wire.call(&[b"MULTI"]), b"+OK\r\n");
        assert_eq!(wire.call(&[b"ECHO", &vec![b'x'; 15 << 20]]), b"+QUEUED\r\n");
    }
    for _ in 0..30 {
        let mut unauthenticated = server.wire();
        unauthenticated.send(&[b'a'; 60_000]);
        wires.push(unauthenticated);
    }
    let mut wire = known();
    assert_eq!(wire.call(&[b"SET", b"k", &vec![b'v'; 200_000]]), b"+OK\r\n");
}
