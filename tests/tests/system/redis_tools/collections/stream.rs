//! Streams. Most ids are in millisecond 7, and every delivery time is either recent or days ago.

use super::{Family, Generator, Pair, Value, call, compare};
use rand::RngExt;
use std::time::UNIX_EPOCH;

const DAY_MS: u64 = 86_400_000;

pub(super) const FAMILY: Family = Family {
    forms: &[
        "XADD <key> [ NOMKSTREAM ] 7-*|7-*|8-*|0-*|7-1-*|*|<id> { <member> <member> }",
        "XADD <key> [ MAXLEN [ = ] <count> ] [ nomkstream ] [ MINID <id> ] 7-*|8-* f v",
        "XADD <key> [ MAXLEN ~|= 9999 ] [ LIMIT <count> ] 7-* f v",
        "XTRIM <key> [ MAXLEN [ =|~ ] <count> ] [ MINID [ ~ ] <id> ] [ LIMIT <count> ]",
        "XDEL <key> { <id> }",
        "XSETID <key> 8|<id> [ ENTRIESADDED 900|<count> ] [ MAXDELETEDID <id> ]",
        "XLEN <key>",
        "XRANGE <key> -|<bound> +|<bound> [ COUNT <count> ]",
        "XREVRANGE <key> +|<bound> -|<bound> [ COUNT <count> ]",
        "XREAD [ COUNT <count> ] STREAMS <key> <key> <id> 0|$|<id>",
        "XREAD|XREADGROUP [ GROUP <group> <consumer> ] BLOCK 2|2|2|-1|x [ NOACK ] STREAMS <key> $|>|<id>",
        "XREADGROUP GROUP <group> <consumer> [ COUNT <count> ] [ NOACK ] STREAMS <key> >|>|0|<id>",
        "XREADGROUP GROUP <group> <consumer> COUNT 1|<count> STREAMS <key> <key> >|0 >|<id>",
        "XACK <key> <group> { <id> }",
        "XPENDING <key> <group>",
        "XPENDING <key> <group> [ IDLE <idle> ] -|<bound> +|<bound> <count> [ <consumer> ]",
        "XCLAIM <key> <group> <consumer> <idle> { <id> } [ IDLE|TIME <time> ] [ FORCE ] [ JUSTID ]",
        "XCLAIM <key> <group> <consumer> <idle> { <id> } [ RETRYCOUNT <count> ] [ force ] [ LASTID <id> ]",
        "XAUTOCLAIM <key> <group> <consumer> <idle> -|<bound> [ COUNT <count> ] [ JUSTID ]",
        "XGROUP CREATE <key> <group> $|<id> [ MKSTREAM ] [ ENTRIESREAD <count> ]",
        "XGROUP SETID <key> <group> 0|$|<id> [ ENTRIESREAD <count> ]",
        "XGROUP DESTROY <key> h|<group>",
        "XGROUP CREATECONSUMER|DELCONSUMER <key> <group> <consumer>",
        "XINFO STREAM <key> [ FULL [ COUNT <count> ] ]",
        "XINFO GROUPS <key>",
        "XINFO CONSUMERS <key> <group>",
    ],
    fill: "XADD <key> 7-* a|b <index>",
    prepare: &[
        // Redis has exactly 100 of these short entries in a block.
        "XTRIM <key> MAXLEN ~ 500|600|700 [ LIMIT 0|99|150 ]",
        "XGROUP CREATE <key> g 0",
        "XREADGROUP GROUP g a COUNT 1|2|20|400 STREAMS <key> >",
        "XREADGROUP GROUP g b COUNT 1|3 STREAMS <key> >",
    ],
    read_all: &["XINFO STREAM <key> FULL COUNT 0"],
    word,
    normalize: |_, words, reply| {
        if ["XINFO", "XPENDING"].contains(&&*words[0]) {
            round_times(reply);
        }
    },
    special: |words| match &*words[0] {
        "XADD" if words.contains(&"*".into()) => Some(automatic_id),
        "XTRIM" if words.contains(&"~".into()) => Some(approximate_trim),
        // Redis 7.2 lacks this ID. The tests of field expiry compare it with Redis 8.
        "XREAD" | "XREADGROUP" if words.contains(&"+".into()) => Some(|_, _| {}),
        "XSETID" => Some(set_id),
        _ => None,
    },
};

fn word(it: &mut Generator, kind: &str) -> String {
    match kind {
        "id" if it.random.random_bool(0.15) => {
            it.word("0|0|7|8|07-+1|-|+|7-|7-M|M|M-M|M0").replace('M', &u64::MAX.to_string())
        }
        "id" => format!("7-{}", it.random.random_range(0..it.size / 4 + 2)),
        "bound" => it.word("|(") + &it.word("<id>"),
        "group" => it.word("g|g|g|g|h"),
        "consumer" => it.word("a|a|b|ab|"),
        "idle" => it.word(&format!("0|0|-1|{DAY_MS}")),
        _ => it.word(&format!("0|-1|{}|99999999999999", 2 * DAY_MS)),
    }
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// Replaces each time by its distance in days from 1970 or from now, and erases the figures about Redis's memory.
fn round_times(reply: &mut Value) {
    let Value::Many(_, all) = reply else { return };
    let is_pending_entry = matches!(all[..], [.., Value::Text('$', _), Value::Text(':', _), Value::Text(':', _)]);
    for at in 1..all.len() {
        let is_delivery = is_pending_entry && at == all.len() - 2;
        let [Value::Text(_, name), Value::Text(':', number)] = &mut all[at - 1..=at] else { continue };
        if name.starts_with("radix-tree") {
            number.clear();
        } else if is_delivery
            || ["idle", "inactive", "seen-time", "active-time"].contains(&name.as_str()) && number != "-1"
        {
            let (ms, now_ms) = (number.parse::<u64>().unwrap(), now_ms());
            *number = format!("{} {}", ms > now_ms / 2, (ms.min(ms.abs_diff(now_ms)) + DAY_MS / 2) / DAY_MS);
        }
    }
    all.iter_mut().for_each(round_times);
}

/// Checks that Skink's id is not in the past, and that Redis accepts it.
fn automatic_id(pair: &mut Pair, words: &[String]) {
    let (mut words, skink) = (words.to_vec(), call(&mut pair.skink, words));
    if let Value::Text('$', id) = &skink {
        assert!(id.split('-').next().unwrap().parse::<u64>().unwrap() > now_ms() - DAY_MS, "{id}");
        words.iter_mut().find(|word| *word == "*").unwrap().clone_from(id);
    }
    let redis = call(&mut pair.redis, &words);
    pair.assert_same(&[redis, skink]);
}

/// Checks that it removes no more than the exact trim, which then makes the streams equal again.
fn approximate_trim(pair: &mut Pair, words: &[String]) {
    let replies = pair.send(words).map(|reply| reply.shape());
    pair.assert_same(&replies);
    if !replies[0].is_error() {
        pair.send(&[&words[..3], &words[4..5]].concat());
        pair.compare(&["XLEN".into(), words[1].clone()]);
    }
}

/// Unlike Redis, Skink accepts an id below the highest deleted one.
fn set_id(pair: &mut Pair, words: &[String]) {
    let redis = call(&mut pair.redis, words);
    if !redis.texts()[0].ends_with("current max_deleted_entry_id") {
        let skink = call(&mut pair.skink, words);
        pair.assert_same(&[redis, skink]);
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn streams_match_redis() {
    compare("streams_match_redis", &FAMILY);
}
