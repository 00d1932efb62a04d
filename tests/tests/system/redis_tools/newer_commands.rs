//! The commands and options that are newer than Redis 7.4, compared with Redis 8 or with Valkey.

use super::twins::{TwinWires, Twins};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use skink_tests::{RedisServer, Server, Watchdog, seed};

const STRINGS: &str = "INCREX K BYINT N L U S E; INCREX K S L U E; INCREX K BYFLOAT D L U S E; INCREX K E ENX; \
    MSETEX 1 K N M X; MSETEX 3 K N K N K D M X; GET K; PEXPIRETIME K; DEL K; INCREX list; SET K N";
const STREAMS: &str = "XADD s NEXT f v; XADD s NEXT f v; XADD s NEXT f v; XADD s R MAXLEN C NEXT f v; XTRIM s MAXLEN C R; \
    XADD s MINID I R NEXT f v; XTRIM s R MINID I; XREADGROUP GROUP G c COUNT C STREAMS s >; XACK s G I I; XDEL s I; \
    XREADGROUP GROUP G d COUNT 2 STREAMS s >; XDELEX s R IDS 2 I I; XACKDEL s G R IDS 3 I I I; XRANGE s - +; XPENDING s G";
const MISTAKES: &str = "INCREX a ENX; INCREX a PERSIST ENX; INCREX a EX 1 EX 1; INCREX a BYINT x; INCREX a LBOUND x; \
    INCREX a UBOUND 1.5; INCREX a BYFLOAT x; INCREX a BYFLOAT inf; INCREX a BYFLOAT 1 LBOUND x; INCREX a EX 0; \
    INCREX a BYFLOAT 1 UBOUND x; INCREX a BYFLOAT 1 LBOUND inf; INCREX a BYINT 1 BYFLOAT 1; INCREX a KEEPTTL; \
    INCREX a SATURATE SATURATE; INCREX list BYFLOAT x; SET a inf; INCREX a BYFLOAT 1; SET a x; INCREX a BYFLOAT 1; \
    MSETEX 0 a b; MSETEX x a b; MSETEX 2 a b; MSETEX 1 a b c; MSETEX 1 a b NX XX; MSETEX 1 a b NX NX; \
    MSETEX 1 a b EX 0; MSETEX 1 a b GET; COMMAND GETKEYS MSETEX 2 a b c d NX; XDELEX none IDS 2 1 x; \
    XACKDEL none g IDS 1 x; XDELEX none foo IDS 1 1; XDELEX list foo IDS 1; XDELEX s IDS 1 x; XDELEX s IDS 0 1; \
    XDELEX s IDS 2 1; XDELEX s IDS 1 9 9; XDELEX s IDS 1 9 ACKED; XDELEX s ACKED DELREF IDS 1 9; XACKDEL s none IDS 1 x; \
    XTRIM s ACKED DELREF MAXLEN 0; XADD s ACKED DELREF 8 a b; XREAD CLAIM 1 STREAMS s 0; \
    XREADGROUP GROUP g c CLAIM -1 STREAMS s >; XREADGROUP GROUP g c CLAIM x STREAMS s >";

#[test]
#[ignore = "needs redis8-server"]
fn replies_and_events_match_redis() {
    let twins = Twins::start("replies_and_events_match_redis");
    let random = &mut StdRng::seed_from_u64(seed("replies_and_events_match_redis"));
    let mut subscriber = twins.connect(2);
    subscriber.run("CONFIG SET notify-keyspace-events EAn; PSUBSCRIBE *");
    for (version, forms) in [(2, STRINGS), (3, STRINGS), (2, STREAMS), (3, STREAMS)] {
        let (mut wires, forms, mut last_id) = (twins.connect(version), Vec::from_iter(forms.split(';')), 8);
        wires.run("FLUSHALL; RPUSH list a; XGROUP CREATE s g 0 MKSTREAM; XGROUP CREATE s h 0");
        wires.run(MISTAKES);
        for _ in 0..700 {
            let words = forms.choose(random).unwrap().split_whitespace().map(|word| {
                last_id += usize::from(word == "NEXT");
                let choices: &[&str] = match word {
                    "NEXT" => return last_id.to_string(),
                    "I" => return (last_id + 1 - random.random_range(0..8)).to_string(),
                    "K" => &["k", "l"],
                    "N" => &["0", "1", "-3", "7", "9223372036854775807", "-9223372036854775808"],
                    "D" => &["0.1", "-2.5", "1e3"],
                    "L" => &["", "", "LBOUND -2", "LBOUND 3"],
                    "U" => &["", "", "UBOUND 2", "UBOUND 9"],
                    "S" => &["", "SATURATE"],
                    "E" => &["", "", "PERSIST", "EXAT 1", "EXAT 4000000000", "PXAT 4000000000001"],
                    "X" => &["", "KEEPTTL", "EXAT 4000000002"],
                    "M" => &["", "NX", "XX"],
                    "R" => &["", "KEEPREF", "DELREF", "ACKED", "ACKED"],
                    "C" => &["1", "3", "6", "9"],
                    "G" => &["g", "h"],
                    word => &[word],
                };
                choices.choose(random).unwrap().to_string()
            });
            wires.run(&Vec::from_iter(words).join(" "));
        }
        assert!(subscriber.messages().len() > 100);
    }
}

#[test]
#[ignore = "needs redis8-server"]
fn claims_match_redis() {
    let twins = Twins::start("claims_match_redis");
    let mut wires = twins.connect(2);
    // Each entry is its id, field, value, idle time and deliveries.
    let read = |wires: &mut TwinWires, options: &str| {
        let [redis, skink] = wires.0.each_mut().map(|wire| {
            wire.exchange(&format!("XREADGROUP GROUP g {options} STREAMS s >"), "");
            let words = wire.words();
            let entries = Vec::from_iter(words.split(' ').filter(|word| !word.starts_with('*')).skip(1));
            let hours = |ms: &str| ms.trim_start_matches(':').parse::<u64>().unwrap() / 3_600_000;
            Vec::from_iter(entries.chunks(5).map(|entry| format!("{} {}h {}", entry[0], hours(entry[3]), entry[4])))
        });
        assert_eq!(skink, redis, "{options}");
        skink.len()
    };
    (1..=6).for_each(|id| wires.run(&format!("XADD s {id} f v")));
    wires.run("XGROUP CREATE s g 0; XREADGROUP GROUP g c COUNT 4 STREAMS s >; XCLAIM s g c 0 2 IDLE 7200000");
    wires.run("XCLAIM s g c 0 3 IDLE 10800000 RETRYCOUNT 5; XCLAIM s g c 0 4 IDLE 3600000");
    assert_eq!(read(&mut wires, "d COUNT 1 CLAIM 3600000"), 1);
    assert_eq!(read(&mut wires, "d COUNT 3 NOACK CLAIM 3600000"), 3);
    wires.run("XPENDING s g; XREADGROUP GROUP g d CLAIM 0 STREAMS s 0; XACK s g 2 3 4; XDEL s 1");
    assert_eq!(read(&mut wires, "e CLAIM 3600000"), 1);
    wires.run("XPENDING s g; XREADGROUP GROUP g e CLAIM 3600000 BLOCK 1 STREAMS s >");
    // No write wakes this read: the entry becomes idle enough while it waits.
    assert_eq!(read(&mut wires, "f CLAIM 300 BLOCK 0"), 1);
    wires.run("XPENDING s g");
}

#[test]
#[ignore = "needs valkey-server"]
fn options_of_valkey_match_valkey() {
    let _watchdog = Watchdog::minutes(5, "options_of_valkey_match_valkey");
    let (valkey, skink) = (RedisServer::start_program("valkey-server", &[]), Server::start(&[]));
    TwinWires([valkey.wire(), skink.wire()]).run(
        "CLIENT CAPA redirect; CLIENT CAPA x y; CLIENT CAPA; HSETEX h XX FIELDS 1 a 1; HSETEX h NX FIELDS 1 a 1; \
         HSETEX h NX NX FIELDS 1 b 1; HSETEX h XX FNX EXAT 4000000000 FIELDS 1 b 1; HSETEX h NX XX FIELDS 1 b 1; \
         HEXPIRETIME h FIELDS 2 a b; HSETEX i NX FXX FIELDS 1 b 1; EXISTS i; SET s 1; HSETEX s NX FIELDS 1 a 1; \
         MSETEX 2 s 2 t 3 EXAT 4000000000; MGET s t; EXPIRETIME t",
    );
}
