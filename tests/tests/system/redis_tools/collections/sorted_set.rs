//! Sorted sets. Ranges of members are a family of their own, because they need equal scores.

use super::{Family, Generator, Value, compare};
use skink_engine::command::Double;

pub(super) const FAMILY: Family = Family {
    forms: &[
        "ZADD <key> { <score> <member> }",
        "ZADD <key> [ NX|XX ] [ GT|LT|XX ] [ CH|GT ] { <score> <member> }",
        "ZADD <key> [ NX|XX|GT|LT ] [ INCR ] <score>|<odd> <member>",
        "ZADD <key> INCR { <score> <member> }",
        "ZINCRBY <key> <score> <member>",
        "ZREM|ZMSCORE <key> { <member> }",
        "ZSCORE|ZRANK|ZREVRANK <key> <member>",
        "ZRANK|ZREVRANK <key> <member> WITHSCORE",
        "ZCARD <key>",
        "ZCOUNT|ZREMRANGEBYSCORE <key> <bound> <bound>",
        "ZREMRANGEBYRANK <key> <index> <index>",
        "ZRANGE|ZREVRANGE <key> <index> <index> [ REV ] [ WITHSCORES ] [ [ LIMIT 1 -1|2 ] ]",
        "ZRANGE <key> <bound> <bound> BYSCORE [ REV ] [ LIMIT <count> <count> ] [ WITHSCORES ]",
        "ZRANGEBYSCORE|ZREVRANGEBYSCORE <key> <bound> <bound> [ WITHSCORES ] [ LIMIT <count> <count> ]",
        "ZRANGESTORE <key> <key> <index> <index> [ REV ] [ BYSCORE [ LIMIT <count> <count> ] ]",
        "ZPOPMIN|ZPOPMAX <key> [ <count> ]",
        "ZMPOP 2|2|2|0|1|9 <key> <key> MIN|MAX [ COUNT <count> ]",
        "BZPOPMIN|BZPOPMAX <key> { <key> } 0.01",
        "BZMPOP 0.01 2 <key> <key> MIN|MAX [ COUNT <count> ]",
        "ZRANDMEMBER <key> [ <count> [ WITHSCORES ] ]",
        "ZSCAN <key> 0 [ MATCH <pattern> ] [ COUNT 0|7|100 ]",
        "ZUNION|ZINTER 2 <key> <key> [ WEIGHTS <weight> <weight> ] [ AGGREGATE SUM|MIN|MAX ] WITHSCORES",
        "ZUNION|ZINTER|ZDIFF 3|3|3|0|2|9 <key> <key> <key> [ WITHSCORES ]",
        "ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE <key> 2 <key> <key> [ WEIGHTS <weight> <weight> ] [ AGGREGATE MIN|MAX ]",
        "ZUNIONSTORE <key> 3 <key> <key> <key>",
        "ZINTERCARD 2|2|2|0|1|9 <key> <key> [ LIMIT <count> ]",
    ],
    fill: "ZADD <key> { <score> <member> }",
    prepare: &[],
    read_all: &["ZRANGE <key> 0 -1 WITHSCORES"],
    word,
    normalize: |_, words, reply| normalize(words, reply),
    special: |words| match (&*words[0], words.len()) {
        ("ZSCAN", _) => Some(|pair, words| pair.scan(words, 2)),
        ("ZRANDMEMBER", 4) => Some(|pair, words| pair.choice(words, "ZRANGE <key> 0 -1 WITHSCORES", 2)),
        ("ZRANDMEMBER", _) => Some(|pair, words| pair.choice(words, "ZRANGE <key> 0 -1", 1)),
        _ => None,
    },
};

pub(super) const EQUAL_SCORES: Family = Family {
    forms: &[
        "ZADD <key> { -1 <member> }",
        "ZLEXCOUNT|ZLEXCOUNT|ZREMRANGEBYLEX <key> <edge> <edge>",
        "ZRANGEBYLEX|ZREVRANGEBYLEX <key> <edge> <edge> [ LIMIT <count> <count> ]",
        "ZRANGE <key> <edge> <edge> BYLEX [ REV ] [ LIMIT <count> <count> ] [ [ WITHSCORES|BYSCORE ] ]",
        "ZRANGESTORE none <key> <edge> <edge> BYLEX [ REV ] [ LIMIT <count> <count> ]",
    ],
    fill: "ZADD <key> { -1 <member> }",
    ..FAMILY
};

fn word(it: &mut Generator, kind: &str) -> String {
    match kind {
        "score" => it.word("<count>|<count>|<index>|<fraction>|<fraction>|<weight>"),
        "fraction" => it.word("<count>") + &it.word(".1|.25|.333|e-3|.7e-6|e30"),
        "weight" => it.word("0|1|2|-1|0.1|inf|-inf"),
        "odd" => it.word("| 1|1 |nan|-0|+.5|5.|1e|0x1F|0x.8p1|1e400|1e-400|4e-324|Infinity|("),
        "bound" => it.word("|(") + &it.word("<score>|<score>|<score>|<odd>|-inf|+inf"),
        "edge" => it.word("<named>|<named>|<named>|-|+"),
        _ => it.word("[|(") + &it.word("<member>"),
    }
}

/// Depending on its encoding, Redis keeps the sign of zero, and `ZSCAN` shows 17 digits. Elsewhere, its
/// algorithm sometimes misses the shortest or the closest digits.
fn normalize(words: &[String], reply: &mut Value) {
    match reply {
        Value::Text(_, text) if text == "-0" => *text = "0".into(),
        Value::Text('$' | ',', text)
            if (words[0] == "ZSCAN" || text.len() >= 17)
                && let Ok(number) = text.parse() =>
        {
            *text = Double(number).text().escape_ascii().to_string();
        }
        Value::Many(_, all) => all.iter_mut().for_each(|reply| normalize(words, reply)),
        _ => {}
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn sorted_sets_match_redis() {
    compare("sorted_sets_match_redis", &FAMILY);
}

#[test]
#[ignore = "needs redis72-server"]
fn ranges_of_members_match_redis() {
    compare("ranges_of_members_match_redis", &EQUAL_SCORES);
}
