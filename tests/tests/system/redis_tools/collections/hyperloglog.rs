//! HyperLogLogs.

use super::{Family, compare};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use skink_tests::{RedisServer, Server, Watchdog, Wire, seed};

pub(super) const FAMILY: Family = Family {
    forms: &["PFADD <key> [ { <member> } ]", "PFCOUNT { <key> }", "PFMERGE <key> { <key> }"],
    fill: "PFADD <key> { <member> <member> }",
    read_all: &["PFCOUNT <key>"],
    ..Family::PLAIN
};

#[test]
#[ignore = "needs redis72-server"]
fn hyperloglogs_match_redis() {
    compare("hyperloglogs_match_redis", &FAMILY);
}

fn get(wire: &mut Wire) -> Vec<u8> {
    let reply = wire.call(&[b"GET", b"k"]);
    reply[reply.iter().position(|byte| *byte == b'\n').unwrap() + 1..reply.len() - 2].to_vec()
}

#[test]
#[ignore = "needs redis72-server"]
fn values_move_between_redis_and_skink() {
    let test = "values_move_between_redis_and_skink";
    let _watchdog = Watchdog::minutes(5, test);
    let (redis, skink, mut random) = (RedisServer::start(), Server::start(&[]), StdRng::seed_from_u64(seed(test)));
    let (mut redis, mut skink) = (redis.wire(), skink.wire());
    for count in [0, 1, 5, 100, 500, 900, 100, 100, 100, 5000, 100_000] {
        let mut element = || format!(" {}", random.random::<u64>() >> random.random_range(0..50));
        let add = format!("PFADD k{}", (0..count).map(|_| element()).collect::<String>());
        for words in [&add, "PFCOUNT k"] {
            assert_eq!(redis.say(words), skink.say(words));
        }
        let (expected, values) = (redis.say("PFCOUNT k"), [get(&mut skink), get(&mut redis)]);
        for (wire, value) in [&mut redis, &mut skink].into_iter().zip(&values) {
            wire.call(&[b"SET", b"k", value]);
            // With two keys, no cached count is used.
            assert_eq!([wire.say("PFCOUNT k"), wire.say("PFCOUNT k none")], [&*expected; 2]);
        }
        for round in 0..40 {
            let mut damaged = values[round % 2].clone();
            let at = random.random_range(0..if round < 10 { 16 } else { damaged.len() });
            match random.random_range(0..4) {
                0 => damaged.truncate(at),
                1 => damaged.extend(b"hello"),
                _ => damaged[at] ^= 1 << random.random_range(0..6),
            }
            let [expected, found] = [&mut redis, &mut skink].map(|wire| {
                wire.call(&[b"SET", b"damaged", &damaged]);
                ["PFCOUNT damaged k", "PFADD damaged", "PFCOUNT damaged", "PFMERGE damaged"].map(|it| wire.say(it))
            });
            // Redis overlooks values after the last register, and a final run that lacks its second byte.
            let is_stricter = found[0].starts_with("-INVALIDOBJ") && expected[0].starts_with(':');
            assert!(expected == found || is_stricter, "{expected:?}, {found:?}: {}", damaged.escape_ascii());
        }
    }
}
