//! Compares random queries with SQLite on a plain copy of the data, while the keys change or move between shards.
//!
//! The copy has ordinary tables, and takes the type of each value from [`VALUES`] instead of deriving it from the text.

use super::said;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use skink_tests::wire::pipeline;
use skink_tests::{Server, Shards, Watchdog, Wire, server};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

/// Stored texts, and their values in SQL. Sums of these fractions are exact in any order.
const VALUES: [(&str, &str); 13] = [
    ("0", "0"),
    ("7", "7"),
    ("42", "42"),
    ("-3", "-3"),
    ("19.50", "19.5"),
    ("0.25", "0.25"),
    ("007", "'007'"),
    ("12345678901234567890", "'12345678901234567890'"),
    ("12345678901234567891", "'12345678901234567891'"),
    ("Oslo", "'Oslo'"),
    ("oslo", "'oslo'"),
    ("é", "'é'"),
    ("u:7", "'u:7'"),
];
const DOCUMENTS: [&str; 3] = [r#"{"n":7,"s":"Oslo"}"#, r#"{"n":42}"#, r#"{"n":0.25,"s":"é"}"#];

/// Each table in Skink and in the copy, and its columns besides `key`.
const TABLES: [(&str, &str, &[&str]); 9] = [
    ("'u:%'", "(SELECT * FROM rows WHERE key LIKE 'u:%')", &["a", "b", "rare", "value", "doc ->> 'n'", "doc ->> 's'"]),
    ("'u:1_'", "(SELECT * FROM rows WHERE key LIKE 'u:1_')", &["a", "b", "value"]),
    ("'U:%'", "(SELECT * FROM rows WHERE key LIKE 'U:%')", &["a", "b"]),
    ("keys", "(SELECT key, type FROM rows)", &["type"]),
    ("list('%')", "(SELECT * FROM elements WHERE type = 'list')", &["position", "value"]),
    ("set('u:%')", "(SELECT *, value AS member FROM elements WHERE type = 'set' AND key LIKE 'u:%')", &["member"]),
    ("zset('%')", "(SELECT *, value member, position score FROM elements WHERE type = 'zset')", &["member", "score"]),
    ("hash('U:%')", "(SELECT * FROM elements WHERE type = 'hash' AND key LIKE 'U:%')", &["field", "value"]),
    ("stream('%')", "(SELECT *, value AS a FROM elements WHERE type = 'stream')", &["a"]),
];
/// Enough keys for several pages of a scan.
const KEYS: u32 = 150;

/// The same change as Redis commands and as SQL.
#[derive(Clone, Default)]
struct Change {
    commands: Vec<String>,
    sql: String,
}

impl Change {
    /// Replaces a key with a random value of a random type, or deletes it.
    fn replace(&mut self, key: &str, rng: &mut StdRng) {
        self.commands.push(format!("DEL {key}"));
        self.sql += &format!("DELETE FROM rows WHERE key = '{key}'; DELETE FROM elements WHERE key = '{key}';");
        let kind =
            *["hash", "hash", "hash", "hash", "string", "list", "set", "zset", "stream", ""].choose(rng).unwrap();
        if kind.is_empty() {
            return;
        }
        self.sql += &format!("INSERT INTO rows(key, type) VALUES ('{key}', '{kind}');");
        let count = if kind == "string" { 1 } else { rng.random_range(1..=3) };
        let fields = Vec::from_iter(["a", "b", "doc"].sample(rng, count).copied());
        for (at, (text, value)) in VALUES.sample(rng, count).enumerate() {
            let (mut text, mut value) = (text.to_string(), value.to_string());
            let field = if kind == "string" {
                "value"
            } else if at == 0 && rng.random_ratio(1, 60) {
                "rare"
            } else {
                fields[at]
            };
            if (kind, field) == ("hash", "doc") {
                text = DOCUMENTS.choose(rng).unwrap().to_string();
                value = format!("'{text}'");
            }
            self.commands.push(match kind {
                "string" => format!("SET {key} {text}"),
                "hash" => format!("HSET {key} {field} {text}"),
                "list" => format!("RPUSH {key} {text}"),
                "set" => format!("SADD {key} {text}"),
                "zset" => format!("ZADD {key} {at} {text}"),
                _ => format!("XADD {key} * a {text}"),
            });
            self.sql += &format!("INSERT INTO elements VALUES ('{key}', '{kind}', {at}, '{field}', {value});");
            if matches!(kind, "string" | "hash") {
                self.sql += &format!("UPDATE rows SET {field} = {value} WHERE key = '{key}';");
            }
        }
    }

    fn of_all_keys(rng: &mut StdRng) -> Change {
        let mut change = Change::default();
        let keys = (0..KEYS).map(|number| format!("u:{number}")).chain((0..30).map(|number| format!("U:{number}")));
        keys.for_each(|key| change.replace(&key, rng));
        change
    }

    fn commit(&self, wire: &mut Wire) {
        let commands = ["MULTI"].into_iter().chain(self.commands.iter().map(String::as_str)).chain(["EXEC"]);
        wire.send(&pipeline(&Vec::from_iter(commands)));
        let last = (0..self.commands.len() + 2).map(|_| wire.words()).last().unwrap();
        assert!(last.starts_with('*'), "{last}");
    }
}

fn plain_copy(first: &Change) -> rusqlite::Connection {
    let copy = rusqlite::Connection::open_in_memory().unwrap();
    let schema =
        "PRAGMA case_sensitive_like = ON; CREATE TABLE rows(key TEXT PRIMARY KEY, type, a, b, doc, rare, value);
        CREATE TABLE elements(key TEXT, type, position, field, value); CREATE INDEX owners ON elements(key);";
    copy.execute_batch(&(schema.to_string() + &first.sql)).unwrap();
    copy
}

/// Writes a query in which `<n>` stands for a table.
struct Generator<'a> {
    rng: &'a mut StdRng,
    aliases: usize,
}

/// An alias, and the columns of its table.
type Source = (String, &'static [&'static str]);

impl Generator<'_> {
    fn pick(&mut self, choices: &str) -> String {
        Vec::from_iter(choices.split('|')).choose(self.rng).unwrap().to_string()
    }

    fn table(&mut self) -> (String, Source) {
        let index = self.rng.random_range(0..TABLES.len() + 3) % TABLES.len();
        self.aliases += 1;
        (format!("<{index}> t{}", self.aliases), (format!("t{}", self.aliases), TABLES[index].2))
    }

    fn column(&mut self, sources: &[Source]) -> String {
        let (alias, columns) = sources.choose(self.rng).unwrap();
        format!("{alias}.{}", columns.choose(self.rng).unwrap())
    }

    fn key(&mut self, sources: &[Source]) -> String {
        format!("{}.key", sources.choose(self.rng).unwrap().0)
    }

    fn literal(&mut self) -> &'static str {
        VALUES.choose(self.rng).unwrap().1
    }

    fn condition(&mut self, sources: &[Source], depth: u32) -> String {
        let (column, key, not) = (self.column(sources), self.key(sources), self.pick("||NOT"));
        let (operator, number) = (self.pick("=|=|!=|<|<=|>|>=|IS|IS NOT"), self.rng.random_range(0..KEYS));
        match self.rng.random_range(0..if depth == 0 { 9 } else { 14 }) {
            0 | 1 => format!("{column} {operator} {}", self.literal()),
            2 => format!("{column} {operator} {}", self.column(sources)),
            3 => format!("{column} {not} IN ({}, {})", self.literal(), self.literal()),
            4 => format!("{column} {not} {}", self.pick("LIKE 'O%'|LIKE '%7'|BETWEEN 0 AND 42|GLOB 'o*'")),
            5 => format!("{column} IS {not} NULL"),
            6 => format!("{key} {operator} 'u:{number}'"),
            7 => format!("{key} {not} IN ('u:{number}', 'U:7', 'u:12', 7, NULL)"),
            _ if depth == 0 || number % 6 == 0 => {
                let patterns = "LIKE 'u:1%'|LIKE 'U%'|LIKE '_:2_'|GLOB 'u:[12]*'|BETWEEN 'U:2' AND 'u:2'";
                format!("{key} {not} {}", self.pick(&format!("{patterns}|LIKE 'u:x1%' ESCAPE 'x'")))
            }
            8..=11 => {
                let (left, right) = (self.condition(sources, depth - 1), self.condition(sources, depth - 1));
                format!("{not} ({left} {} {right})", self.pick("AND|OR"))
            }
            12 => {
                let (table, inner) = self.table();
                let (found, filter) = (self.column(std::slice::from_ref(&inner)), self.condition(&[inner], 0));
                format!(
                    "{} {not} IN (SELECT {found} FROM {table} WHERE {filter})",
                    self.pick(&format!("{column}|{key}"))
                )
            }
            _ => {
                let (table, inner) = self.table();
                format!("{not} EXISTS (SELECT 1 FROM {table} WHERE {})", self.link(sources, inner))
            }
        }
    }

    /// Returns the condition of a join.
    fn link(&mut self, outer: &[Source], inner: Source) -> String {
        let inner = [inner];
        match self.rng.random_range(0..5) {
            0 => format!("{} = {}", self.key(&inner), self.key(outer)),
            1 => format!("{} = 'u:' || ({})", self.key(&inner), self.column(outer)),
            2 => format!("{} = {} COLLATE NOCASE", self.key(&inner), self.key(outer)),
            3 => format!("{} = {}", self.column(&inner), self.column(outer)),
            _ => format!("{} = {} AND {}", self.column(outer), self.column(&inner), self.condition(&inner, 0)),
        }
    }

    /// Returns a query with the columns `x`, `y` and `z`, and whether the order of its rows is defined.
    fn query(&mut self) -> (String, bool) {
        let (mut from, first) = self.table();
        let mut sources = vec![first];
        if self.rng.random_ratio(1, 3) {
            let ((table, inner), join) = (self.table(), self.pick("JOIN|JOIN|LEFT JOIN|RIGHT JOIN|FULL JOIN"));
            from += &format!(" {join} {table} ON {}", self.link(&sources, inner.clone()));
            sources.push(inner);
        }
        if self.rng.random_ratio(3, 4) {
            from += &format!(" WHERE {}", self.condition(&sources, 2));
        }
        let (key, a, b) = (self.key(&sources), self.column(&sources), self.column(&sources));
        let select = |x: &str, y: &str, z: &str| format!("quote({x}) x, quote({y}) y, quote({z}) z FROM {from}");
        let (direction, limit) = (self.pick("ASC|DESC"), self.pick("1|5|100|5 OFFSET 70"));
        let aggregate = self.pick("min(#)|max(#)|count(DISTINCT #)|total(length(#))").replace('#', &b);
        match self.rng.random_range(0..7) {
            0 => (format!("SELECT {}", select(&key, &a, &b)), false),
            1 => (format!("SELECT DISTINCT {}", select(&a, &format!("typeof({b})"), "0")), false),
            2 => (format!("SELECT {} ORDER BY {key} {direction} LIMIT {limit}", select(&key, "0", "0")), true),
            3 => (format!("SELECT {} ORDER BY {a} {direction}, {b}, {key} LIMIT {limit}", select(&key, &a, &b)), true),
            4 => (format!("SELECT {} GROUP BY {a}", select(&a, "count(*)", &aggregate)), false),
            5 => (format!("SELECT {}", select("count(*)", &format!("count({a})"), &aggregate)), false),
            _ => {
                (format!("SELECT {}", select(&key, &a, &format!("rank() OVER (PARTITION BY {a} ORDER BY {b})"))), false)
            }
        }
    }
}

/// A query in both forms.
struct Query {
    of_skink: String,
    of_copy: String,
    is_ordered: bool,
}

impl Query {
    fn random(rng: &mut StdRng) -> Query {
        let (text, is_ordered) = Generator { rng, aliases: 0 }.query();
        let (mut of_skink, mut of_copy) = (text.clone(), text);
        for (index, (in_skink, in_copy, _)) in TABLES.iter().enumerate() {
            of_skink = of_skink.replace(&format!("<{index}>"), in_skink);
            of_copy = of_copy.replace(&format!("<{index}>"), in_copy);
        }
        Query { of_skink, of_copy, is_ordered }
    }

    fn normalized(&self, rows: impl Iterator<Item = [String; 3]>) -> Vec<[String; 3]> {
        let mut rows = Vec::from_iter(rows);
        if !self.is_ordered {
            rows.sort();
        }
        rows
    }

    fn rows_of_skink(&self, server: &Server) -> Vec<[String; 3]> {
        let said = said(&["--connect", server.address(), "-c", &format!(".mode json\n{};", self.of_skink)]);
        assert_eq!(said.code, Some(0), "{}\n{}", self.of_skink, said.err);
        let rows: Vec<Value> = serde_json::from_str(&said.out).unwrap();
        self.normalized(rows.iter().map(|row| ["x", "y", "z"].map(|name| row[name].as_str().unwrap().to_string())))
    }

    fn rows_of_copy(&self, copy: &rusqlite::Connection) -> Vec<[String; 3]> {
        let mut statement = copy.prepare(&self.of_copy).unwrap();
        let rows = statement.query_map([], |row| Ok([row.get(0)?, row.get(1)?, row.get(2)?])).unwrap();
        self.normalized(rows.map(Result::unwrap))
    }
}

/// Ends the background work of a test, also when the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// Returns the number of queries. `SKINK_QUERIES` sets it.
fn query_count(default: usize) -> usize {
    std::env::var("SKINK_QUERIES").map_or(default, |count| count.parse().unwrap())
}

/// A result must be that of one state between the last acknowledged transaction before it and the last one sent.
#[test]
fn queries_equal_sqlite_while_writers_change_the_keys() {
    let _watchdog = Watchdog::minutes(10, "queries_equal_sqlite_while_writers_change_the_keys");
    let seed = skink_tests::seed("queries_equal_sqlite_while_writers_change_the_keys");
    let (server, mut rng) = (Server::start(&["--segments", "8"]), StdRng::seed_from_u64(seed));
    let first = Change::of_all_keys(&mut rng);
    first.commit(&mut server.wire());
    let (sent, acknowledged, stop) = (Mutex::new(Vec::new()), AtomicUsize::new(0), AtomicBool::new(false));
    let (copy, mut applied, mut wire) = (plain_copy(&first), 0, server.wire());
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            let mut rng = StdRng::seed_from_u64(!seed);
            while !stop.load(SeqCst) {
                let mut change = Change::default();
                for prefix in ["u:", "u:", "u:1", "U:"] {
                    change.replace(&format!("{prefix}{}", rng.random_range(0..KEYS / prefix.len() as u32)), &mut rng);
                }
                sent.lock().unwrap().push(change.sql.clone());
                change.commit(&mut wire);
                acknowledged.fetch_add(1, SeqCst);
                std::thread::sleep(Duration::from_millis(3));
            }
        });
        for _ in 0..query_count(500) {
            let (query, earliest) = (Query::random(&mut rng), acknowledged.load(SeqCst));
            let (rows, latest) = (query.rows_of_skink(&server), sent.lock().unwrap().len());
            while applied < earliest || query.rows_of_copy(&copy) != rows {
                assert!(applied < latest, "{}\n{rows:?}\n{:?}", query.of_skink, query.rows_of_copy(&copy));
                let change = sent.lock().unwrap()[applied].clone();
                copy.execute_batch(&change).unwrap();
                applied += 1;
            }
        }
    });
    assert!(applied > 0);
}

#[test]
fn queries_equal_sqlite_while_slots_move() {
    let _watchdog = Watchdog::minutes(10, "queries_equal_sqlite_while_slots_move");
    let mut rng = StdRng::seed_from_u64(skink_tests::seed("queries_equal_sqlite_while_slots_move"));
    let (shards, stop) = (Shards::of_servers(&["--segments", "8"]), AtomicBool::new(false));
    let first = Change::of_all_keys(&mut rng);
    for shard in [&shards.low, &shards.high] {
        // Each shard refuses the keys of the other.
        let mut wire = shard.wire();
        wire.send(&pipeline(&Vec::from_iter(first.commands.iter().map(String::as_str))));
        first.commands.iter().for_each(|_| drop(wire.reply()));
    }
    let (copy, moves, low) = (plain_copy(&first), AtomicUsize::new(0), shards.low.address());
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        let mover = scope.spawn(|| {
            for to in ["high", "low"].into_iter().cycle().take_while(|_| !stop.load(SeqCst)) {
                let ended = server::run(["slots", "move", "0-4095", "--to", to, "--connect", low]);
                assert_eq!(ended.code, Some(0), "{}", ended.text);
                moves.fetch_add(1, SeqCst);
            }
        });
        for _ in (0..).take_while(|done| *done < query_count(150) || moves.load(SeqCst) < 4 && !mover.is_finished()) {
            let query = Query::random(&mut rng);
            assert_eq!(query.rows_of_skink(&shards.high), query.rows_of_copy(&copy), "{}", query.of_skink);
        }
        // A change follows the keys that move after its query. A move keeps no revision, so it may skip them.
        let delete = ["--connect", low, "-c", ".mode csv\nDELETE WHERE KEY IN (SELECT key FROM keys);"];
        loop {
            let said = said(&delete);
            assert_eq!(said.code, Some(0), "{}", said.err);
            if said.out.trim_end().ends_with(",0") {
                break;
            }
        }
    });
    assert_eq!([&shards.low, &shards.high].map(|shard| shard.wire().say("DBSIZE")), [":0\\r\\n"; 2]);
}
