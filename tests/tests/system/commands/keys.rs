//! `RANDOMKEY`, `RENAME` and `COPY` on keys that are spread over the segments; long keys.

use super::{check, say};
use skink_tests::cluster::wait_until;
use skink_tests::{Server, Watchdog, Wire};
use std::collections::BTreeSet;

#[test]
fn random_key_reaches_every_key_but_no_expired_one() {
    let _watchdog = Watchdog::minutes(5, "random_key_reaches_every_key_but_no_expired_one");
    let server = Server::start(&[]);
    let mut connection = server.connect();
    let keys: BTreeSet<String> = (0..40).map(|number| format!("key:{number}")).collect();
    let mut pipe = redis::pipe();
    for key in &keys {
        pipe.set(key, "v").pset_ex(format!("expired:{key}"), "v", 1);
    }
    pipe.exec(&mut connection).unwrap();
    std::thread::sleep(std::time::Duration::from_millis(20));
    for is_transaction in [false, true] {
        let mut pipe = redis::pipe();
        if is_transaction {
            pipe.atomic();
        }
        for _ in 0..32 {
            pipe.cmd("RANDOMKEY");
        }
        let mut seen = BTreeSet::new();
        for _ in 0..200 {
            if !keys.is_subset(&seen) {
                seen.extend(pipe.query::<Vec<String>>(&mut connection).unwrap());
            }
        }
        assert_eq!(seen, keys);
    }
    say(&mut connection, "MULTI");
    for line in ["FLUSHALL", "RANDOMKEY", "SET new v", "RENAME new newer", "RANDOMKEY"] {
        check(&mut connection, &[(line, "+QUEUED")]);
    }
    check(&mut connection, &[("EXEC", "[+OK nil +OK +OK \"newer\"]")]);
}

#[test]
fn pipelined_renames_and_copies_carry_value_and_expiry() {
    let _watchdog = Watchdog::minutes(5, "pipelined_renames_and_copies_carry_value_and_expiry");
    let server = Server::start(&[]);
    let (mut connection, value) = (server.connect(), "0123456789".repeat(10_000));
    let mut pipe = redis::pipe();
    pipe.cmd("SET").arg(0).arg(&value).arg("EXAT").arg(33_177_117_420_u64).ignore();
    for number in 0..100 {
        pipe.cmd(if number % 10 == 0 { "COPY" } else { "RENAME" }).arg(number).arg(number + 1).ignore();
    }
    pipe.get(100).cmd("EXPIRETIME").arg(100).cmd("DBSIZE");
    let replies: (String, u64, u64) = pipe.query(&mut connection).unwrap();
    assert!(replies == (value, 33_177_117_420, 11));
}

#[test]
fn overlong_key_is_absent_and_cannot_be_created() {
    let _watchdog = Watchdog::minutes(5, "overlong_key_is_absent_and_cannot_be_created");
    let server = Server::start(&[]);
    let (mut wire, refusal) = (server.wire(), "-ERR the key has 70000 bytes");
    for (requests, replies) in [
        ("SET a 1; GET KEY; MGET a KEY; EXISTS KEY a; TTL KEY; TYPE KEY", "+OK; ; *2 1; :1; :-2; +none"),
        ("GET KEY; HGETALL KEY; DEL KEY; EXPIRE KEY 1; LPOP KEY; BLPOP KEY 0.01", "; *0; :0; :0; ; *-1"),
        ("WATCH KEY; MULTI; EXISTS KEY; INCR a; EXEC", "+OK; +OK; +QUEUED; +QUEUED; *2 :0 :2"),
        ("EVAL return(redis.call('EXISTS',KEYS[1])) 1 KEY", ":0"),
        ("SET KEY v; RENAME a KEY; SADD KEY m", &[refusal; 3].join("; ")),
        ("MULTI; DEL a; SET KEY v; EXEC; GET a", &format!("+OK; +QUEUED; +QUEUED; {refusal}; 2")),
    ] {
        let requests = requests.replace(" KEY", &format!(" {}", "k".repeat(70_000)));
        wire.exchange(&requests, "");
        for expected in replies.split("; ") {
            let reply = wire.words();
            assert!(reply.starts_with(expected) && reply.is_empty() == expected.is_empty(), "{reply}, not {expected}");
        }
    }
    assert_eq!(wire.call(&[b"STATEMENT", format!("READ '{}'", "k".repeat(70_000)).as_bytes()]), b"$-1\r\n");
}

#[test]
#[ignore = "slow: takes several seconds"]
fn many_long_keys_are_scanned_in_pages_and_expire() {
    let _watchdog = Watchdog::minutes(5, "many_long_keys_are_scanned_in_pages_and_expire");
    const KEYS: usize = 2200;
    let server = Server::start(&["--log-file-mb", "2", "--max-value-mb", "1"]);
    let (mut wire, padding) = (server.wire(), "k".repeat((32 << 10) - 4));
    let for_each_key = |wire: &mut Wire, command: &str, argument: &str, reply: &str| {
        (0..KEYS).for_each(|number| wire.exchange(&format!("{command} {number:04}{padding} {argument}"), ""));
        wire.exchange("", &format!("{reply}; ").repeat(KEYS));
    };
    for_each_key(&mut wire, "SET", "v", "+OK");
    let mut scan = redis::cmd("SCAN");
    scan.cursor_arg(0).arg("COUNT").arg(10_000);
    assert_eq!(scan.iter::<Vec<u8>>(&mut server.connect()).unwrap().count(), KEYS);
    for_each_key(&mut wire, "PEXPIRE", "500", ":1");
    wait_until("the sweep", || server.wire().say("DBSIZE").starts_with(":0"), || server.wire().say("DBSIZE"));
}
