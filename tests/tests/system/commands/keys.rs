//! `RANDOMKEY`, `RENAME` and `COPY` on keys that are spread over the segments.

use super::{check, say};
use skink_tests::{Server, Watchdog};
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
