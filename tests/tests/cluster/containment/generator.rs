//! Random requests that follow the syntax in the command table, with a bias to large effects and replies.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use redis::Value;
use skink_server::redis::{CommandSpec, Flags, table};
use skink_tests::Server;
use skink_tests::wire::request;
use std::time::Duration;

const MAX_VALUE_LEN: usize = 16 << 20;
/// The most bytes of long values in a burst, which keeps each request and transaction within its limit.
const MAX_BURST_LEN: usize = 56 << 20;
/// The command groups that have a type of value, and a command that adds element `i` with the value `v` to `KEYS[1]`.
const TYPES: [(&str, &str); 8] = [
    ("string", "'SET', KEYS[1] .. (i > 1 and i or ''), v"),
    ("hash", "'HSET', KEYS[1], i, v"),
    ("list", "'RPUSH', KEYS[1], i % 2 == 0 and v or 'string0'"),
    ("set", "'SADD', KEYS[1], v .. i"),
    ("sorted-set", "'ZADD', KEYS[1], i % 1000, v .. i"),
    ("geo", "'GEOADD', KEYS[1], i % 80, 1, i .. v"),
    ("stream", "'XADD', KEYS[1], '*', 'field', v"),
    ("hyperloglog", "'PFADD', KEYS[1], i"),
];
/// Repeats a command, with a new destination each time, and returns all replies.
const REPEAT: &str = "
    local replies, words = {}, {}
    for i = 1, tonumber(KEYS[1]) do
        for at, word in ipairs(ARGV) do words[at] = word == 'new' and 'new' .. i or word end
        replies[i] = redis.pcall(unpack(words))
    end
    return replies";

type Words = Vec<Vec<u8>>;

/// Requests for one connection.
pub struct Burst {
    pub requests: Vec<Vec<u8>>,
    /// How long the client leaves the replies unread.
    pub reading_delay: Duration,
    /// Whether it reads no reply until it has sent all requests.
    pub is_blocking: bool,
    pub summary: String,
}

pub struct Generator {
    random: StdRng,
    database: u64,
    /// The commands on keys and `PUBLISH`, with their entries in `COMMAND DOCS`.
    commands: Vec<(&'static CommandSpec, Value)>,
    /// The type of the current command's keys.
    key_type: &'static str,
    /// The number of keys that the current command has announced.
    key_count: Option<usize>,
    /// The bytes that the current command's values may still have.
    budget: usize,
}

fn field<'v>(map: &'v Value, name: &str) -> Option<&'v Value> {
    map.as_map_iter()?.find(|(key, _)| text(key) == name).map(|(_, value)| value)
}

fn text(value: &Value) -> &str {
    match value {
        Value::BulkString(bytes) => str::from_utf8(bytes).unwrap(),
        Value::SimpleString(text) => text,
        other => panic!("{other:?} is not a string"),
    }
}

fn list<'v>(map: &'v Value, name: &str) -> &'v [Value] {
    field(map, name).and_then(Value::as_sequence).unwrap_or_default()
}

fn words(line: &str) -> Words {
    line.split([' ', '|']).map(Vec::from).collect()
}

impl Generator {
    pub fn new(server: &Server, seed: u64, database: u64) -> Generator {
        let mut connection = server.connect();
        let is_wanted = |spec: &&CommandSpec| {
            let is_on_data = spec.flags.has(Flags::WRITE) || spec.flags.has(Flags::READ_ONLY);
            is_on_data && !["server", "scripting"].contains(&spec.group) && spec.name != "statement"
                || spec.name == "publish"
        };
        let commands = table::with_subcommands().filter(is_wanted).map(|spec| {
            let docs: Value = redis::cmd("COMMAND").arg("DOCS").arg(spec.name).query(&mut connection).unwrap();
            (spec, field(&docs, spec.name).unwrap().clone())
        });
        let random = StdRng::seed_from_u64(seed);
        Generator { random, database, commands: commands.collect(), key_type: "", key_count: None, budget: 0 }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.random).unwrap()
    }

    pub fn next_burst(&mut self) -> Burst {
        let repeats = self.pick(&[1, 1, 3, 12, 40, 200]);
        self.budget = MAX_BURST_LEN / repeats;
        let kind = self.random.random_range(0..23);
        let commands = match kind {
            0 => vec![words("FLUSHDB")],
            1..=4 => self.large_value(),
            5..=8 => {
                let start = ["EVAL", REPEAT, "1", &repeats.to_string()].map(Vec::from);
                vec![[start.to_vec(), self.command()].concat()]
            }
            9..=13 => [vec![words("MULTI")], self.sequence(repeats), vec![words("EXEC")]].concat(),
            14..=19 => self.sequence(repeats),
            20 | 21 => self.large_read(),
            _ => self.long_pipeline(),
        };
        let shown = |word: &Vec<u8>| word[..word.len().min(20)].escape_ascii().to_string() + " ";
        let summary = commands.iter().take(4).flat_map(|command| command.iter().take(8).map(shown)).collect();
        let select = words(&format!("SELECT {}", self.database));
        let encode = |command: Words| request(&Vec::from_iter(command.iter().map(Vec::as_slice)));
        let requests = [select].into_iter().chain(commands).map(encode).collect();
        let reading_delay = Duration::from_millis(self.pick(&[0, 0, 0, 0, 0, 0, 0, 1000]));
        Burst { requests, reading_delay, is_blocking: kind > 21, summary }
    }

    /// Returns commands that read up to 640 MB at once.
    fn large_read(&mut self) -> Vec<Words> {
        let count = self.pick(&[5, 15, 40]);
        let reads = match self.random.random_bool(0.5) {
            true => vec![words(&format!("MGET{}", " string0".repeat(count)))],
            false => [vec![words("MULTI")], vec![words("LRANGE long 0 -1"); count], vec![words("EXEC")]].concat(),
        };
        let push = [words("LPUSH long"), vec![vec![b'1'; MAX_VALUE_LEN]]].concat();
        [vec![words("SETRANGE string0 16000000 x"), words("DEL long"), push], reads].concat()
    }

    /// Returns reads whose requests exceed the socket buffers, and whose replies have up to 400 MB.
    fn long_pipeline(&mut self) -> Vec<Words> {
        let key = "k".repeat(4000);
        let write = words(&format!("SETRANGE {key} {} x", self.pick(&[1000, 20_000])));
        [vec![write], vec![words(&format!("GET {key}")); self.pick(&[5000, 20_000])]].concat()
    }

    /// Returns commands that build a large value of any type.
    fn large_value(&mut self) -> Vec<Words> {
        let (key_type, add) = self.pick(&TYPES);
        self.key_type = key_type;
        let (count, len) = self.pick(&[
            (1, MAX_VALUE_LEN),
            (3, 4_000_000),
            (60, 4_000_000),
            (300, 100_000),
            (5000, 1000),
            (10_000, 5),
        ]);
        let script = format!("local v = ('v'):rep({len}) for i = 1, {count} do redis.call({add}) end");
        let key = self.key();
        vec![["EVAL", &script, "1", &key].map(Vec::from).to_vec(), words(&format!("XGROUP CREATE {key} name 0"))]
    }

    /// Returns one or two commands, repeated with a new destination each time.
    fn sequence(&mut self, repeats: usize) -> Vec<Words> {
        let commands: Vec<Words> = (0..self.random.random_range(1..=2)).map(|_| self.command()).collect();
        let mut sequence = Vec::new();
        for number in 0..repeats {
            let numbered = |word: &Vec<u8>| if word == b"new" { format!("new{number}").into() } else { word.clone() };
            sequence.extend(commands.iter().map(|command| command.iter().map(numbered).collect()));
        }
        sequence
    }

    fn command(&mut self) -> Words {
        // Commands with a destination or an offset write the most for their size.
        let weight = |(spec, _): &(&CommandSpec, Value)| match spec.flags.has(Flags::DENY_OOM) {
            true if spec.syntax.contains("dest") || spec.syntax.contains("offset") => 8,
            true => 2,
            false => 1,
        };
        let (spec, docs) = self.commands.choose_weighted(&mut self.random, weight).unwrap().clone();
        self.key_count = None;
        self.key_type = match spec.group {
            "bitmap" => "string",
            _ if spec.name.starts_with("sort") => self.pick(&["list", "set"]),
            group if TYPES.iter().any(|(name, _)| *name == group) => group,
            _ => self.pick(&TYPES).0,
        };
        let mut command = words(spec.name);
        list(&docs, "arguments").iter().for_each(|argument| self.add_argument(argument, &mut command));
        command
    }

    fn add_argument(&mut self, argument: &Value, command: &mut Words) {
        let has_flag = |flag| list(argument, "flags").iter().any(|it| text(it) == flag);
        let [name, kind, token] = ["name", "type", "token"].map(|name| field(argument, name).map_or("", text));
        if has_flag("optional") && self.random.random_bool(0.6) || token == "BLOCK" {
            return;
        }
        if !token.is_empty() {
            command.push(token.into());
        }
        let count = match self.key_count {
            _ if !has_flag("multiple") => 1,
            Some(announced) => announced,
            None => self.pick(&[1, 1, 1, 3, 50]),
        };
        let parts = list(argument, "arguments");
        for _ in 0..count {
            match kind {
                "pure-token" => {}
                "block" => parts.iter().for_each(|part| self.add_argument(part, command)),
                "oneof" => {
                    let part = parts.choose(&mut self.random).unwrap();
                    self.add_argument(part, command);
                }
                _ if ["value", "element", "member", "field", "message"].contains(&name) => command.push(self.value()),
                _ => command.push(self.word(name, kind, &command[0].clone()).into()),
            }
        }
    }

    /// Half of the lists are job queues.
    fn key(&mut self) -> String {
        match (self.key_type, self.random.random_range(0..2)) {
            ("list", 1) => "queue:list".into(),
            (key_type, number) => format!("{key_type}{number}"),
        }
    }

    fn word(&mut self, name: &str, kind: &str, command: &[u8]) -> String {
        let choices: &[&str] = match (name, kind) {
            (_, "key") if self.random.random_bool(if name.starts_with("dest") { 0.7 } else { 0.1 }) => &["new"],
            (_, "key") => return self.key(),
            ("numkeys", _) => {
                let count = self.pick(&[1, 2, 30]);
                return self.key_count.insert(count).to_string();
            }
            // Another database would belong to another client.
            _ if command == b"move" || command == b"copy" => return self.database.to_string(),
            ("timeout", _) => &["0.001"],
            ("pattern", _) => &["*"],
            ("offset", _) => &["0", "1000000", "16000000", "130000000"],
            ("count", _) => &["1", "100", "1000000", "-100000"],
            ("start" | "min", _) if command.starts_with(b"x") => &["-"],
            ("end" | "max", _) if command.starts_with(b"x") => &["+"],
            ("start" | "min" | "cursor", _) => &["0", "0", "1"],
            ("stop" | "end" | "max", _) => &["-1", "500", "100000000"],
            ("consumer", _) => return "c".repeat(self.pick(&[1, 100_000])),
            ("group", _) => &["name"],
            ("encoding", _) => &["u8"],
            ("radius" | "width" | "height" | "seconds" | "milliseconds", _) => &["20000"],
            (_, "unix-time") => &["99999999999999"],
            _ if command == b"xreadgroup" => &[">", "0"],
            _ => &["0", "1"],
        };
        self.pick(choices).into()
    }

    fn value(&mut self) -> Vec<u8> {
        let len = self.pick(&[1, 1, 1000, 100_000, 4_000_000, MAX_VALUE_LEN]).min(self.budget).max(1);
        self.budget = self.budget.saturating_sub(len);
        let mut value = vec![b'1'; len];
        if len > 1 && self.random.random_bool(0.5) {
            self.random.fill_bytes(&mut value);
        }
        value
    }
}
