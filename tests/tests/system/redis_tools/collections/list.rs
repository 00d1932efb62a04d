//! Lists.

use super::{Family, compare};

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
    ..Family::PLAIN
};

#[test]
#[ignore = "needs redis-server"]
fn lists_match_redis() {
    compare("lists_match_redis", &FAMILY);
}
