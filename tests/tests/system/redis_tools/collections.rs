//! Differential tests of the collection types: Redis and Skink get the same random commands, on small collections and
//! on trees of several levels, among keys of other types, expiries, transactions and scripts.
//!
//! A family lists the forms of its commands in this notation, with spaces between all tokens:
//!
//! | token | meaning |
//! | --- | --- |
//! | `<name>` | a random word of that kind |
//! | `a\|b` | one of the alternatives |
//! | `[ a b ]` | optional |
//! | `{ a b }` | repeated |

mod geo;
mod hash;
mod hyperloglog;
mod list;
mod set;
mod sort;
mod sorted_set;
mod stream;

use super::scripts::{self, Route};
use crate::scripts::LONG_TIMEOUT;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use skink_tests::{RedisServer, Server, Watchdog, Wire, seed};
use std::collections::BTreeSet;

const FAMILIES: &[&Family] = &[
    &hash::FAMILY,
    &hyperloglog::FAMILY,
    &list::FAMILY,
    &set::FAMILY,
    &stream::FAMILY,
    &sorted_set::FAMILY,
    &sorted_set::EQUAL_SCORES,
    &geo::FAMILY,
    &sort::FAMILY,
];

const KEYS: [&str; 3] = ["k0", "k1", "k2"];
/// Keys that start each round with another type, or without a value.
const OTHER_KEYS: [&str; 4] = ["string", "list", "set", "none"];
/// Commands that apply to every type.
const KEYSPACE: &[&str] = &[
    "DEL|TYPE|EXISTS|PERSIST|EXPIRETIME|STRLEN <key>",
    "EXPIREAT <key> 33177117420|33177117421|1",
    "RENAME|RENAMENX <key> <key>",
    "COPY <key> <key> [ REPLACE ]",
];

/// Returns the lower-case names of the commands that are compared.
pub fn names() -> impl Iterator<Item = String> {
    let forms = FAMILIES.iter().flat_map(|family| family.forms);
    forms.flat_map(|form| form.split(' ').next().unwrap().split('|')).map(str::to_lowercase)
}

/// Returns, for each family, commands that fill small collections, and then random ones with comparable effects.
pub fn samples(seed: u64) -> impl Iterator<Item = Vec<Vec<String>>> {
    FAMILIES.iter().map(move |family| {
        let mut generator = Generator { family, random: StdRng::seed_from_u64(seed), size: 4, only_key: None };
        let mut commands = Vec::new();
        for key in KEYS {
            generator.only_key = Some(key);
            commands.extend([family.fill; 3].iter().chain(family.prepare).map(|form| generator.words(form)));
        }
        generator.only_key = None;
        let random = (0..60).map(|_| {
            let form = generator.one_of(family.forms);
            generator.words(&form)
        });
        commands.extend(random.filter(|words| (family.special)(words).is_none()));
        commands
    })
}

/// The commands of one type.
struct Family {
    forms: &'static [&'static str],
    /// Adds elements to `<key>`. It is repeated until the collection has about the size of the round.
    fill: &'static str,
    /// Commands that each `<key>` gets once after that.
    prepare: &'static [&'static str],
    /// Reads that together show everything in `<key>`.
    read_all: &'static [&'static str],
    /// Generates a word of a kind that only this family has.
    word: fn(&mut Generator, &str) -> String,
    /// Removes from a reply to these words what may differ between the servers.
    normalize: fn(&Generator, &[String], &mut Value),
    /// Returns how to check a command whose replies cannot be compared directly. It is never sent in a transaction.
    special: fn(&[String]) -> Option<Check>,
}

type Check = fn(&mut Pair, &[String]);

impl Family {
    const PLAIN: Family = Family {
        forms: &[],
        fill: "",
        prepare: &[],
        read_all: &[],
        word: |_, kind| panic!("unknown kind of word: {kind}"),
        normalize: |_, _, _| {},
        special: |_| None,
    };
}

/// A reply, with the byte that starts it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Value {
    Null(char),
    Text(char, String),
    Many(char, Vec<Value>),
}

impl Value {
    fn parse(rest: &mut &[u8]) -> Value {
        let end = rest.windows(2).position(|pair| pair == b"\r\n").unwrap();
        let (kind, line) = (char::from(rest[0]), String::from_utf8_lossy(&rest[1..end]).into_owned());
        *rest = &rest[end + 2..];
        match (kind, line.parse::<usize>()) {
            ('$' | '*' | '_', Err(_)) => Value::Null(kind),
            ('$', Ok(len)) => Value::Text(kind, rest.split_off(..len + 2).unwrap()[..len].escape_ascii().to_string()),
            ('*' | '~', Ok(len)) => Value::Many(kind, (0..len).map(|_| Value::parse(rest)).collect()),
            ('%', Ok(len)) => Value::Many(kind, (0..2 * len).map(|_| Value::parse(rest)).collect()),
            _ => Value::Text(kind, line),
        }
    }

    fn is_error(&self) -> bool {
        matches!(self, Value::Text('-', _))
    }

    /// Returns all texts in it, in order.
    fn texts(&self) -> Vec<String> {
        match self {
            Value::Null(_) => Vec::new(),
            Value::Text(_, text) => vec![text.clone()],
            Value::Many(_, all) => all.iter().flat_map(Value::texts).collect(),
        }
    }

    /// Returns it without its texts, except for an error's.
    fn shape(&self) -> Value {
        match self {
            Value::Null(_) | Value::Text('-', _) => self.clone(),
            Value::Text(kind, _) => Value::Text(*kind, String::new()),
            Value::Many(kind, all) => Value::Many(*kind, all.iter().map(Value::shape).collect()),
        }
    }

    /// Sorts its elements in groups of `width`.
    fn sort(&mut self, width: usize) {
        if let Value::Many(_, all) = self {
            let mut groups: Vec<_> = all.chunks(width).collect();
            groups.sort();
            *all = groups.concat();
        }
    }
}

struct Generator {
    family: &'static Family,
    random: StdRng,
    /// The number of distinct members in this round.
    size: i64,
    /// While a collection is filled or read back: its key.
    only_key: Option<&'static str>,
}

impl Generator {
    fn is_large(&self) -> bool {
        self.size > 100
    }

    /// Returns the texts in a normalized reply.
    fn texts(&self, words: &[String], mut reply: Value) -> Vec<String> {
        (self.family.normalize)(self, words, &mut reply);
        reply.texts()
    }

    fn one_of(&mut self, words: &[&str]) -> String {
        words.choose(&mut self.random).unwrap().to_string()
    }

    fn word(&mut self, token: &str) -> String {
        let token = self.one_of(&token.split('|').collect::<Vec<_>>());
        let Some(kind) = token.strip_prefix('<').and_then(|kind| kind.strip_suffix('>')) else { return token };
        let number = self.random.random_range(0..self.size);
        match (kind, self.only_key, self.random.random_range(0..10)) {
            ("key", Some(key), _) => key.into(),
            ("key", _, 0) => self.one_of(&OTHER_KEYS),
            ("key", ..) => self.one_of(&KEYS),
            // Some are longer than a node, and share most of that.
            ("member", ..) if number % 401 == 400 => format!("{number:->5000}"),
            ("member", ..) if number % 3 == 0 => (number - 3).to_string(),
            ("member", ..) if number == 1 => String::new(),
            ("member", ..) => format!("member-{number:0width$}", width = if self.is_large() { 40 } else { 1 }),
            ("index", _, 0) => self.word("9223372036854775807|-9223372036854775808"),
            ("index", _, 1..5) => (2 * number - self.size).to_string(),
            ("index", ..) => self.random.random_range(-4..5).to_string(),
            ("count", _, 0) => number.to_string(),
            ("count", ..) => self.random.random_range(-2..6).to_string(),
            ("pattern", ..) => self.word("*|*1|m*[0-4]|?|-*"),
            _ => (self.family.word)(self, kind),
        }
    }

    fn expand(&mut self, mut tokens: &[&str], words: &mut Vec<String>) {
        while let Some(token) = tokens.split_off_first() {
            let times = match *token {
                "[" => self.random.random_range(0..2),
                "{" if self.only_key.is_some() => self.size / 4,
                "{" => self.random.random_range(1..4),
                token => {
                    words.push(self.word(token));
                    continue;
                }
            };
            let mut depth = 1;
            let end = tokens.iter().position(|token| {
                depth += i32::from(["[", "{"].contains(token)) - i32::from(["]", "}"].contains(token));
                depth == 0
            });
            let group = tokens.split_off(..=end.unwrap()).unwrap();
            (0..times).for_each(|_| self.expand(&group[..group.len() - 1], words));
        }
    }

    fn words(&mut self, form: &str) -> Vec<String> {
        let mut words = Vec::new();
        self.expand(&form.split(' ').collect::<Vec<_>>(), &mut words);
        words
    }

    /// Generates any command. Some have a word too few, too many or out of place.
    fn command(&mut self) -> Vec<String> {
        if self.random.random_bool(0.04) {
            let form = self.one_of(KEYSPACE);
            return self.words(&form);
        }
        let form = self.one_of(self.family.forms);
        let mut words = self.words(&form);
        let (at, junk) = (self.random.random_range(0..words.len()), self.word("x|-1|COUNT"));
        match self.random.random_range(0..30) {
            // A blocking command must keep its timeout.
            _ if at == 0 || form.starts_with('B') || form.contains("BLOCK") => {}
            0 => words.truncate(at),
            1 => words.push(junk),
            2 => words[at] = junk,
            _ => {}
        }
        words
    }
}

/// A connection to each server.
struct Pair {
    redis: Wire,
    skink: Wire,
    generator: Generator,
    /// The commands of this round.
    history: Vec<String>,
    route: Route,
}

fn call(wire: &mut Wire, words: &[impl AsRef<str>]) -> Value {
    Value::parse(&mut &wire.call(&words.iter().map(|word| word.as_ref().as_bytes()).collect::<Vec<_>>())[..])
}

impl Pair {
    /// Returns the replies of Redis and Skink.
    fn send(&mut self, words: &[String]) -> [Value; 2] {
        self.history.push(format!("{:.300}", format!("{:?} {words:?}", self.route)));
        [&mut self.redis, &mut self.skink].map(|wire| Value::parse(&mut &wire.call(&self.route.wrap(words))[..]))
    }

    fn assert_same(&self, [redis, skink]: &[Value; 2]) {
        let (history, shown) = (&self.history[self.history.len().saturating_sub(12)..], |it| format!("{it:?}"));
        assert!(redis == skink, "{}\nRedis: {:.2000}\nSkink: {:.2000}", history.join("\n"), shown(redis), shown(skink));
    }

    fn compare(&mut self, words: &[String]) -> Value {
        let mut replies = self.send(words);
        replies.iter_mut().for_each(|reply| (self.generator.family.normalize)(&self.generator, words, reply));
        self.assert_same(&replies);
        let [reply, _] = replies;
        reply
    }

    fn say(&mut self, form: &str) -> Value {
        let words = self.generator.words(form);
        self.compare(&words)
    }

    fn for_keys(&mut self, keys: &[&'static str], forms: &[&str]) {
        for key in keys {
            self.generator.only_key = Some(key);
            forms.iter().for_each(|form| drop(self.say(form)));
        }
        self.generator.only_key = None;
    }

    fn transaction(&mut self) {
        let family = self.generator.family;
        let commands = std::iter::repeat_with(|| self.generator.command()).filter(|it| (family.special)(it).is_none());
        let commands: Vec<_> = commands.take(6).collect();
        let mut replies = if commands.iter().all(|words| self.route.uses_script(words)) {
            self.send(&scripts::run_all(&commands))
        } else {
            self.say("MULTI");
            commands.iter().for_each(|words| drop(self.compare(words)));
            self.send(&["EXEC".into()])
        };
        for reply in &mut replies {
            if let Value::Many(_, all) = reply {
                commands.iter().zip(all).for_each(|(words, reply)| (family.normalize)(&self.generator, words, reply));
            }
        }
        self.assert_same(&replies);
    }

    fn round(&mut self, size: i64) {
        let family = self.generator.family;
        (self.generator.size, self.history) = (size, Vec::new());
        for form in ["FLUSHALL", "SET string 1", "RPUSH list 0 3", "SADD set 0 3"] {
            self.say(form);
        }
        self.for_keys(&KEYS, &vec![family.fill; if family.fill.contains('{') { 4 } else { size as usize / 4 }]);
        self.for_keys(&KEYS, family.prepare);
        for step in 0..100 {
            let words = self.generator.command();
            match (family.special)(&words) {
                Some(check) => check(self, &words),
                None => drop(self.compare(&words)),
            }
            if step % 25 == 0 {
                self.transaction();
            }
            if step == 80 {
                self.say("PEXPIRE <key> 1");
                std::thread::sleep(std::time::Duration::from_millis(3));
            }
        }
        self.for_keys(
            &[&KEYS[..], &OTHER_KEYS].concat(),
            &[family.read_all, &["TYPE <key>", "EXPIRETIME <key>"]].concat(),
        );
    }

    /// Checks that complete scans return the same elements, in groups of `width`, and that Skink returns none twice.
    fn scan(&mut self, words: &[String], width: usize) {
        if words.get(2).is_some_and(|cursor| cursor == "-1") {
            // Redis reads this as the highest cursor.
            return;
        }
        let replies = self.send(words);
        if replies.iter().any(Value::is_error) {
            return self.assert_same(&replies);
        }
        let [mut redis, skink] = [&mut self.redis, &mut self.skink].map(|wire| {
            let (mut words, mut found) = (words.to_vec(), Vec::new());
            loop {
                let mut texts = self.generator.texts(&words, call(wire, &words));
                words[2] = texts.remove(0);
                found.extend(texts.chunks(width).map(|group| Value::Text('$', group.join(" "))));
                if words[2] == "0" {
                    found.sort();
                    return found;
                }
            }
        });
        redis.dedup();
        self.assert_same(&[redis, skink].map(|found| Value::Many('*', found)));
    }

    /// Checks that random choices have the same shape, and that Skink's is among what `read_all` gets from Redis, in
    /// groups of `width`. Its groups must be distinct unless the count is negative.
    fn choice(&mut self, words: &[String], read_all: &str, width: usize) {
        let [redis, skink] = self.send(words);
        self.assert_same(&[redis.shape(), skink.shape()]);
        if !skink.is_error() {
            let read_all = read_all.replace("<key>", &words[1]);
            let all = call(&mut self.redis, &read_all.split(' ').collect::<Vec<_>>());
            let (all, chosen) = (self.generator.texts(words, all), skink.texts());
            let distinct: BTreeSet<_> = chosen.chunks(width).collect();
            assert!(distinct.is_subset(&all.chunks(width).collect()), "{words:?}: {chosen:?}");
            assert!(distinct.len() * width == chosen.len() || words[2].starts_with('-'), "{words:?}: {chosen:?}");
        }
    }
}

fn compare(test: &'static str, family: &'static Family) {
    let _watchdog = Watchdog::minutes(10, test);
    let generator = Generator { family, random: StdRng::seed_from_u64(seed(test)), size: 1, only_key: None };
    let (redis, skink) = (RedisServer::start(), Server::start(&[LONG_TIMEOUT, &["--segments", "8"]].concat()));
    let mut pair =
        Pair { redis: redis.wire(), skink: skink.wire(), generator, history: Vec::new(), route: Route::Direct };
    for version in ["2", "3"] {
        pair.send(&["HELLO".into(), version.into()]);
        // The sizes give a head alone, a head that is about to outgrow its record, and trees of three levels.
        [4, 4, 4, 8, 8, 8, 8, 16, 16, 40, 120, 120, 3000, 3000].into_iter().for_each(|size| pair.round(size));
    }
    pair.send(&["HELLO".into(), "2".into()]);
    pair.route = Route::Script;
    [4, 8, 16, 120, 3000].into_iter().for_each(|size| pair.round(size));
}

/// Clients route and retry commands by these.
#[test]
#[ignore = "needs redis72-server"]
fn arities_and_keys_match_redis() {
    let _watchdog = Watchdog::minutes(5, "arities_and_keys_match_redis");
    let (redis, skink) = (RedisServer::start(), Server::start(&[]));
    for family in FAMILIES {
        let generator = Generator { family, random: StdRng::seed_from_u64(1), size: 8, only_key: None };
        let mut pair =
            Pair { redis: redis.wire(), skink: skink.wire(), generator, history: Vec::new(), route: Route::Direct };
        for form in family.forms.repeat(8) {
            let words = pair.generator.words(form);
            let replies = pair.send(&["COMMAND".into(), "INFO".into(), words[0].clone()]).map(|reply| {
                let Value::Many(_, all) = reply else { panic!("{reply:?}") };
                let Value::Many(_, info) = &all[0] else { panic!("{all:?}") };
                Value::Many('*', [&info[..2], &info[3..6]].concat())
            });
            pair.assert_same(&replies);
            let replies = pair.send(&[&["COMMAND".into(), "GETKEYS".into()], &words[..]].concat());
            if !call(&mut pair.redis, &words).is_error() {
                pair.assert_same(&replies);
            }
        }
    }
}
