//! Hashes. Small ones must also be in the same order.

use super::{Family, compare};

pub(super) const FAMILY: Family = Family {
    forms: &[
        "HSET|HMSET <key> { <member> <value> }",
        "HSET|HSETNX <key> <member> <value>",
        "HDEL|HMGET <key> { <member> }",
        "HGET|HEXISTS|HSTRLEN|HDEL <key> <member>",
        "HGETALL|HKEYS|HVALS|HLEN <key>",
        "HINCRBY <key> <member> <index>",
        "HINCRBYFLOAT <key> <member> <value>",
        "HRANDFIELD <key> [ <count> [ WITHVALUES ] ]",
        "HSCAN <key> 0 [ MATCH <pattern> ] [ COUNT 0|7|100 ]",
    ],
    fill: "HSET <key> { <member> <value> }",
    read_all: &["HGETALL <key>"],
    word: |it, _| it.word("<member>|<index>|<count>|1.5|-0.1|1e3|inf|007"),
    normalize: |it, words, reply| match &*words[0] {
        "HGETALL" if it.is_large() => reply.sort(2),
        "HKEYS" | "HVALS" if it.is_large() => reply.sort(1),
        _ => {}
    },
    special: |words| match (&*words[0], words.len()) {
        ("HSCAN", _) => Some(|pair, words| pair.scan(words, 2)),
        ("HRANDFIELD", 4) => Some(|pair, words| pair.choice(words, "HGETALL <key>", 2)),
        ("HRANDFIELD", _) => Some(|pair, words| pair.choice(words, "HKEYS <key>", 1)),
        _ => None,
    },
    ..Family::PLAIN
};

#[test]
#[ignore = "needs redis72-server"]
fn hashes_match_redis() {
    compare("hashes_match_redis", &FAMILY);
}
