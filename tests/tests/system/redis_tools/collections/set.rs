//! Sets.

use super::{Family, Pair, call, compare};

pub(super) const FAMILY: Family = Family {
    forms: &[
        "SADD <key> { <member> }",
        "SADD|SREM|SMISMEMBER <key> { <member> }",
        "SISMEMBER <key> <member>",
        "SMOVE <key> <key> <member>",
        "SMEMBERS|SCARD <key>",
        "SPOP|SRANDMEMBER <key> [ <count> ]",
        "SSCAN <key> 0 [ MATCH <pattern> ] [ COUNT 0|7|100 ]",
        "SUNION|SINTER|SDIFF { <key> }",
        "SUNIONSTORE|SUNIONSTORE|SINTERSTORE|SDIFFSTORE <key> { <key> }",
        "SINTERCARD 2|2|2|2|0|1|9 <key> <key> [ LIMIT <count> ]",
    ],
    fill: "SADD <key> { <member> }",
    read_all: &["SMEMBERS <key>"],
    normalize: |_, words, reply| {
        if ["SMEMBERS", "SUNION", "SINTER", "SDIFF"].contains(&&*words[0]) {
            reply.sort(1);
        }
    },
    special: |words| match &*words[0] {
        "SSCAN" => Some(|pair, words| pair.scan(words, 1)),
        "SRANDMEMBER" => Some(|pair, words| pair.choice(words, "SMEMBERS <key>", 1)),
        "SPOP" if words.len() > 1 => Some(pop),
        _ => None,
    },
    ..Family::PLAIN
};

/// Undoes the choice of Redis, and removes Skink's instead.
fn pop(pair: &mut Pair, words: &[String]) {
    call(&mut pair.redis, &["COPY", &words[1], "before"]);
    let [redis, skink] = pair.send(words);
    pair.assert_same(&[redis.shape(), skink.shape()]);
    call(&mut pair.redis, &["RENAME", "before", &words[1]]);
    for member in skink.texts().iter().filter(|_| !skink.is_error()) {
        assert_eq!(call(&mut pair.redis, &["SREM", &words[1], member]).texts(), ["1"], "{words:?}: {member}");
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn sets_match_redis() {
    compare("sets_match_redis", &FAMILY);
}
