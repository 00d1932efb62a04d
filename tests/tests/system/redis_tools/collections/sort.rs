//! `SORT`. The usual keys hold lists, and `w<element>` and `h<element>:` hold what patterns refer to.

use super::{Family, compare};

pub(super) const FAMILY: Family = Family {
    forms: &[
        "RPUSH <key> { <element> }",
        "RPUSH list <member>",
        "SADD numbers { <count> }",
        "ZADD ranked { <count> <element> }",
        "MSET { w0|w1|w2|w3|w-1|w1->|h3: <element> }",
        "HSET h0:|h1:|h2:|w4 { f|g <element> }",
        "SORT|SORT_RO <source> [ ALPHA ] [ ASC|DESC ] [ LIMIT <count> <count> ] [ { GET <lookup> } ]",
        "SORT|SORT_RO <source> { BY <lookup> } [ DESC ] [ LIMIT <count> <count> ] [ { GET <lookup> } ]",
        // Redis leaves ties in any order, so only the weights are returned.
        "SORT <source> BY w* GET w* ALPHA [ DESC ] [ LIMIT <count> <count> ]",
        "SORT|SORT|SORT_RO <source> [ BY <lookup> ] [ DESC ] [ LIMIT <count> <index> ] [ GET <lookup> ] STORE <key>",
    ],
    fill: "RPUSH <key> { <element> }",
    read_all: &["LRANGE <key> 0 -1"],
    word: |it, kind| match kind {
        "source" => it.word("<key>|<key>|numbers|ranked"),
        "element" => it.word("<count>|<count>|<count>|<index>|<odd>"),
        "odd" => it.word("| 2|-0|1.0|2.5|1e1|0x3|inf|-inf"),
        _ => it.word("#|nosort|w*|w*|w*->|w*->f|h*:|h*:->f|h*:->g|w**"),
    },
    // Only a set of integers has a defined order.
    special: |words| match &*words[0] {
        "SADD" if words.iter().skip(2).any(|word| word.parse::<i64>().is_err()) => Some(|_, _| ()),
        _ => None,
    },
    ..Family::PLAIN
};

#[test]
#[ignore = "needs redis72-server"]
fn sort_matches_redis() {
    compare("sort_matches_redis", &FAMILY);
}
