//! The expiry of hash fields, and the other options of Redis 7.4, compared with Redis 8.

use super::twins::Twins;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use skink_tests::seed;

/// `T` is a time in seconds, `M` one in milliseconds, `R` a rule, `F` one or more fields, and `P` as many pairs.
const FORMS: &str = "HSET K a 1 b 2 c 3; HSETNX K a 1; HDEL K a; HINCRBY K b 1; HINCRBYFLOAT K c 0.5; HLEN K; EXISTS K; \
    HMGET K a b c; HEXPIREAT K T R F; HPEXPIREAT K M R F; HPEXPIREAT K M F R; HEXPIRE K 0 R F; HPEXPIRE K 0 F; \
    HPERSIST K F; HEXPIRETIME K F; HPEXPIRETIME K F; HGETDEL K F; HGETEX K F; HGETEX K EXAT T F; HGETEX K F PXAT M; \
    HGETEX K PERSIST F; HSETEX K P; HSETEX K FNX EXAT T P; HSETEX K FXX PXAT M P; HSETEX K P KEEPTTL; COPY K K REPLACE; \
    RENAME K K; TTL K";

const MISTAKES: &str = "HSET h a 1; SET s x; HEXPIRE s 10 FIELDS 1 a; HTTL s FIELDS 1 a; HGETDEL s FIELDS 1 a; \
    HGETEX s FIELDS 1 a; HSETEX s FIELDS 1 a 1; HEXPIRE h x FIELDS 1 a; HEXPIRE h -1 FIELDS 1 a; \
    HEXPIRE h 99999999999999 FIELDS 1 a; HPEXPIREAT h 70368744177663 FIELDS 1 a; HPEXPIREAT h 70368744177664 FIELDS 1 a; \
    HEXPIRE h 10 FIELD 1 a; HEXPIRE h 10 NX XX FIELDS 1 a; HEXPIRE h 10 NX NX FIELDS 1 a; HEXPIRE h 10 FIELDS 1 a b; \
    HEXPIRE h 10 FIELDS 1 a FIELDS 1 a; HEXPIRE h 10 FIELDS 0 a; HEXPIRE h 10 FIELDS 2 a; HEXPIRE h 10 NX FIELDS 1; \
    HTTL h FIELD 1 a; HPTTL h FIELDS 0 a; HPERSIST h FIELDS 2 a; HGETDEL h FIELDS 1 a b; HGETEX h FIELDS 0 a; \
    HGETEX h FIELDS 2 a; HGETEX h EX 10 PERSIST FIELDS 1 a; HGETEX h KEEPTTL FIELDS 1 a; HGETEX h FIELDS 1 a EX; \
    HGETEX h EX -1 FIELDS 1 a; HSETEX h FIELDS 2 a 1; HSETEX h FIELDS 1 a 1 b; HSETEX h FNX FXX FIELDS 1 a 1; \
    HSETEX h EX 1 KEEPTTL FIELDS 1 a 1; HSETEX h PERSIST FIELDS 1 a 1; HTTL none FIELDS 2 a b; OBJECT ENCODING h";

#[test]
#[ignore = "needs redis8-server"]
fn field_commands_match_redis() {
    let twins = Twins::start("field_commands_match_redis");
    let random = &mut StdRng::seed_from_u64(seed("field_commands_match_redis"));
    let forms = Vec::from_iter(FORMS.split(';'));
    for version in [2, 3] {
        let mut wires = twins.connect(version);
        wires.run(MISTAKES);
        for _ in 0..1500 {
            let form = forms.choose(random).unwrap();
            let words = form.split_whitespace().map(|word| {
                let count = random.random_range(1..=3);
                let fields = Vec::from_iter((0..count).map(|_| *["a", "b", "c", "d"].choose(random).unwrap()));
                let choices: &[&str] = match word {
                    "F" => return format!("FIELDS {count} {}", fields.join(" ")),
                    "P" => return format!("FIELDS {count} {} 7", fields.join(" 7 ")),
                    "K" => &["k", "l"],
                    "T" => &["1", "4000000000", "4000000001"],
                    "M" => &["0", "4000000000000", "4000000000001"],
                    "R" => &["", "NX", "XX", "GT", "LT"],
                    word => &[word],
                };
                choices.choose(random).unwrap().to_string()
            });
            wires.run(&Vec::from_iter(words).join(" "));
        }
    }
}

#[test]
#[ignore = "needs redis8-server"]
fn field_events_match_redis() {
    let twins = Twins::start("field_events_match_redis");
    let (mut writer, mut subscriber) = (twins.connect(2), twins.connect(2));
    writer.run("CONFIG SET notify-keyspace-events EAn");
    subscriber.run("PSUBSCRIBE *");
    let script = "HSETEX h EX 100 FIELDS 2 a 1 b 2; HSETEX h KEEPTTL FIELDS 1 a 1; HSETEX h EX 0 FIELDS 1 a 1; \
        HEXPIRE h 100 FIELDS 1 z; HEXPIRE h 100 FIELDS 1 b; HPERSIST h FIELDS 1 b; HPERSIST h FIELDS 1 b; \
        HGETEX h EX 100 FIELDS 1 b; HGETEX h PERSIST FIELDS 1 b; HGETEX h EX 0 FIELDS 1 b; HSET h a 1 b 2; \
        HEXPIRE h 0 FIELDS 1 a; HGETDEL h FIELDS 1 b; HSET h a 1 b 2 c 3; WATCH h; HPEXPIRE h 20 FIELDS 1 a";
    writer.run(script);
    while !subscriber.next_message().ends_with("hexpired h") {}
    writer.run("HGETALL h; MULTI; EXEC; WATCH h; MULTI; EXEC; HPEXPIRE h 20 FIELDS 2 b c");
    while !subscriber.next_message().ends_with("del h") {}
    writer.run("EXISTS h; DBSIZE; SET s v");
    let payload = b"\x00\x01v\x0b\x00\xf8\xd7s\xc1\xe4\xa7cG";
    for key in [b"s", b"t"] {
        writer
            .0
            .iter_mut()
            .for_each(|wire| assert_eq!(wire.call(&[b"RESTORE", key, b"0", payload, b"REPLACE"]), b"+OK\r\n"));
    }
    while !subscriber.next_message().ends_with("restore t") {}
}

#[test]
#[ignore = "needs redis8-server"]
fn options_of_redis_7_4_match_redis() {
    Twins::start("options_of_redis_7_4_match_redis").connect(3).run(
        "HSET h a 1 b 2; HSCAN h 0 NOVALUES; HSCAN h 0 MATCH b NOVALUES COUNT 1; SADD s 1; SSCAN s 0 NOVALUES; \
         SCAN 0 NOVALUES; XREAD STREAMS x +; XADD x 1-1 a b; XADD x 1-2 c d; XREAD COUNT 5 STREAMS x none + +; \
         XREAD BLOCK 0 STREAMS x +; XDEL x 1-2; XREAD STREAMS x +; XGROUP CREATE x g 0; \
         XREADGROUP GROUP g c STREAMS x +; XDEL x 1-1; XREAD STREAMS x +; XREAD BLOCK 1 STREAMS x +",
    );
}
