//! Lists.

use super::{Family, call, compare};

pub(super) const FAMILY: Family = Family {
    forms: &[
        "LPUSH|RPUSH <key> { <member> }",
        "LPUSH|RPUSH|LPUSHX|RPUSHX <key> { <member> }",
        "LPOP|RPOP <key> [ <count> ]",
        "LMPOP 2|2|2|2|0|3 <key> <key> LEFT|right [ COUNT <count> ]",
        "LMOVE <key> <key> LEFT|RIGHT left|RIGHT",
        "RPOPLPUSH <key> <key>",
        "BLPOP|BRPOP { <key> } <timeout>",
        "BLMPOP <timeout> 2|2|2|0 <key> <key> LEFT|RIGHT [ COUNT <count> ]",
        "BLMOVE <key> <key> LEFT|RIGHT LEFT|RIGHT|x <timeout>",
        "BRPOPLPUSH <key> <key> <timeout>",
        "LINSERT <key> BEFORE|after <member> <member>",
        "LSET|LREM <key> <count> <member>",
        "LSET <key> <index> <member>",
        "LRANGE|LRANGE|LTRIM <key> 1|<index> -2|<index>",
        "LINDEX <key> <index>",
        "LPOS <key> <member> [ RANK <count> ] [ COUNT <count> ] [ MAXLEN <count> ]",
        "LLEN <key>",
    ],
    fill: "LPUSH|RPUSH <key> { <member> }",
    read_all: &["LRANGE <key> 0 -1"],
    word: |it, _| it.word("0.002|0.002|0.002|2e-3|-1|x"),
    // In a small list, Redis truncates the index of `LSET` to 32 bits.
    special: |words| match words {
        [name, _, index, _] if name == "LSET" && index.len() > 10 => {
            Some(|pair, words| assert!(call(&mut pair.skink, words).is_error()))
        }
        _ => None,
    },
    ..Family::PLAIN
};

#[test]
#[ignore = "needs redis72-server"]
fn lists_match_redis() {
    compare("lists_match_redis", &FAMILY);
}
