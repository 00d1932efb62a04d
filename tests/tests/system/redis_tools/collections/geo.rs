//! Geospatial indexes. The areas stay away from the poles, where Redis misses members.

use super::{Family, Pair, Value, call, compare};
use rand::RngExt;

pub(super) const FAMILY: Family = Family {
    forms: &[
        "GEOADD <key> [ NX|XX ] [ CH|XX ] { <east> <north> <member> }",
        "GEOADD <key> <east>|181 <north>|-86|inf <member>",
        "GEOPOS|GEOHASH <key> [ { <member> } ]",
        "GEODIST <key> <member> <member> [ <unit> ]",
        "GEOSEARCH <key> FROMLONLAT <east> <north> BYBOX <size> <size> <unit> [ { <option> } ] [ COUNT <count> ]",
        "GEOSEARCH <key> [ FROMLONLAT <east> <north> ] [ BYBOX 1 1 m ] [ BYRADIUS <size> km ] ASC { <option> }",
        "GEOSEARCH <key> BYRADIUS <size> <unit> FROMMEMBER <member> [ { <option> } ] [ [ FROMLONLAT 0 0 ] ]",
        "GEOSEARCHSTORE <key> <key> FROMLONLAT <east> <north> BYRADIUS 1500 km [ <option> ] [ COUNT <count> ]",
        "GEOSEARCHSTORE distances <key> FROMLONLAT <east> <north> BYBOX <size> <size> <unit> STOREDIST",
        "GEORADIUS|GEORADIUS_RO <key> <east> <north> <size> <unit> [ { <option> } ] [ [ COUNT <count> ] ANY ]",
        "GEORADIUS|GEORADIUS_RO <key> <east> <north> <size> <unit> [ <option> ] STORE|STOREDIST distances",
        "GEORADIUSBYMEMBER|GEORADIUSBYMEMBER_RO <key> <member> <size> <unit> [ <option> ] [ [ STORE none ] ]",
    ],
    fill: "GEOADD <key> { <east> <north> <member> }",
    prepare: &[],
    read_all: &["ZRANGE <key> 0 -1 WITHSCORES"],
    word: |it, kind| match kind {
        "east" => it.word("0|-0|2|179|-179") + &it.word("<decimals>"),
        "north" => it.word("0|-0|-2|48") + &it.word("<decimals>"),
        "decimals" => format!(".{:09}", it.random.random_range(0..1_000_000_000)),
        "size" => it.word("0|20|70|150|400|900") + &it.word("<decimals>"),
        "unit" => it.word("km|km|KM|mi|mi|m|ft"),
        _ => it.word("ASC|DESC|WITHDIST|WITHHASH|WITHCOORD"),
    },
    normalize: |_, words, reply| match reply {
        // The order of a search is unspecified unless it asks for one, and so is the choice of `ANY`.
        _ if has(words, &["ANY"]) => *reply = reply.shape(),
        _ if has(words, &["SEARCH", "RADIUS"]) && !has(words, &["ASC", "DESC", "COUNT"]) => reply.sort(1),
        _ => {}
    },
    special: |words| match () {
        () if has(words, &["MEMBER"]) => Some(around_member),
        () if has(words, &["STOREDIST"]) => Some(store_distances),
        () => None,
    },
};

fn has(words: &[String], parts: &[&str]) -> bool {
    words.iter().any(|word| parts.iter().any(|part| word.contains(part)))
}

/// Skink reports invalid arguments even if the member is missing.
fn around_member(pair: &mut Pair, words: &[String]) {
    if let [name, _, rest @ ..] = words {
        let is_invalid = call(&mut pair.skink, &[&[name.clone(), "absent".into()], rest].concat()).is_error();
        if is_invalid {
            return;
        }
        // That may have emptied a destination.
        call(&mut pair.redis, &[&[name.clone(), "absent".into()], rest].concat());
    }
    pair.compare(words);
}

/// The last digits of a distance depend on the math library.
fn store_distances(pair: &mut Pair, words: &[String]) {
    pair.compare(words);
    let replies = pair.send(&["ZPOPMIN", "distances", "9999"].map(String::from));
    let [redis, skink] = replies.each_ref().map(Value::texts);
    let are_close = |left: f64, right: f64| (left - right).abs() <= left * 1e-12;
    let agree = |(it, other): (&String, &String)| it == other || are_close(it.parse().unwrap(), other.parse().unwrap());
    if redis.len() != skink.len() || !redis.iter().zip(&skink).all(agree) {
        pair.assert_same(&replies);
    }
    // A misplaced word may have been the destination.
    pair.say("DEL x -1 COUNT");
}

#[test]
#[ignore = "needs redis72-server"]
fn geo_matches_redis() {
    compare("geo_matches_redis", &FAMILY);
}
