//! Differential test of publish and subscribe. The order of patterns, of listed channels, and of a message and the
//! reply to its own `PUBLISH` is unspecified, so frames are compared in sorted order.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use skink_tests::wire::pipeline;
use skink_tests::{RedisServer, Server, Watchdog, Wire, seed};

/// Requests in which `N` stands for a channel or pattern.
const FORMS: &str = "subscribe N, subscribe N N N, subscribe, unsubscribe N N, unsubscribe, psubscribe N N, \
    punsubscribe N, punsubscribe, ssubscribe N N, sunsubscribe N, sunsubscribe, publish N x, publish N N, publish N, \
    spublish N x, pubsub, pubsub x, pubsub channels, pubsub channels N, pubsub channels N N, pubsub numsub, \
    pubsub numsub N N, pubsub numpat, pubsub numpat N, pubsub shardchannels N, pubsub shardnumsub N N, ping, ping N, \
    get k, exec, reset, reset ; hello 3, reset ; hello 3, hello 2, \
    reset ; multi ; incr k ; publish N x ; spublish N y ; pubsub numsub N ; exec, \
    reset ; multi ; subscribe N N ; ssubscribe N ; unsubscribe N ; psubscribe N ; exec";
const NAMES: [&str; 7] = ["a", "b", "ab", "a*", "*", "[^a]", "?b"];

/// Returns the names of the commands that are compared.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    FORMS.split(", ").filter_map(|form| form.split(' ').next())
}

/// Sends requests, and returns their replies and all messages that were published by then.
fn frames(wire: &mut Wire, line: &str) -> Vec<String> {
    wire.send(&pipeline(&line.split_terminator(" ; ").chain(["unsubscribe end"]).collect::<Vec<_>>()));
    let frames = std::iter::repeat_with(|| String::from_utf8(wire.reply()).unwrap());
    let mut frames: Vec<_> = frames.take_while(|it| !it.contains("\nend")).filter(|it| !it.contains("proto")).collect();
    if line.ends_with("unsubscribe") || line.contains("channels") {
        frames = frames.concat().lines().map(String::from).collect();
    }
    frames.sort();
    frames
}

#[test]
#[ignore = "needs redis72-server"]
fn pubsub_matches_redis() {
    let _watchdog = Watchdog::minutes(5, "pubsub_matches_redis");
    let mut random = StdRng::seed_from_u64(seed("pubsub_matches_redis"));
    let (redis, skink) = (RedisServer::start(), Server::start(&["--io-threads", "2"]));
    let mut pairs = [(); 3].map(|()| (redis.wire(), skink.wire()));
    let forms: Vec<_> = FORMS.split(", ").collect();
    for _ in 0..2000 {
        let words = forms.choose(&mut random).unwrap().split(' ');
        let words: Vec<_> = words.map(|it| if it == "N" { NAMES.choose(&mut random).unwrap() } else { it }).collect();
        let line = words.join(" ");
        pairs.rotate_left(random.random_range(0..3));
        for ((redis, skink), sent) in pairs.iter_mut().zip([&line, "", ""]) {
            assert_eq!(frames(skink, sent), frames(redis, sent), "{line}");
        }
    }
}
