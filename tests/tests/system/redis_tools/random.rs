//! Generates random commands shared with Redis, with valid and invalid arguments.

use super::random_bits;
use rand::RngExt;
use rand::rngs::StdRng;

/// A command's name and arguments.
pub type Words = Vec<Vec<u8>>;

/// The databases that the commands use.
pub const DATABASES: [&[u8]; 3] = [b"0", b"1", b"15"];
const KEYS: [&[u8]; 8] = [b"k0", b"k1", b"k2", b"k3", b"k4", b"", b"\0", b"a b"];
const VALUES: [&[u8]; 16] = [
    b"v",
    b"",
    b"0",
    b"10",
    b"-1",
    b" 1",
    b"00012",
    b"1.5",
    b"\r\n",
    b"\xff\x00",
    b"NX",
    b"hello world",
    b"9223372036854775807",
    b"-9223372036854775807",
    b"-9223372036854775808",
    b"a value of some length, so that it has parts",
];
const INTEGERS: [&[u8]; 24] = [
    b"0",
    b"1",
    b"-1",
    b"2",
    b"7",
    b"100",
    b"-100",
    b"9223372036854775807",
    b"9223372036854775806",
    b"9223372036854775808",
    b"-9223372036854775807",
    b"-9223372036854775808",
    b"-9223372036854775809",
    b"99999999999999999999",
    b"4294967296",
    b"2147483647",
    b"2147483648",
    b"-2147483649",
    b"+1",
    b" 1",
    b"01",
    b"-0",
    b"1.0",
    b"x",
];
/// Times far in the future, in the past, or invalid. A key that expired during the test could cause a spurious
/// difference.
const TIMES: [&[u8]; 16] = [
    b"50000000",
    b"60000000",
    b"33177117420",
    b"33177117420123",
    b"0",
    b"-1",
    b"9223372036854775",
    b"9223372036854776",
    b"9223372036854775807",
    b"-9223372036854775808",
    b"9223372036854775808",
    b"99999999999999999999",
    b"",
    b"+1",
    b"1.0",
    b"x",
];
/// Offsets near a value's ends, and beyond Redis's maximum value size, which both servers refuse.
const OFFSETS: [&[u8]; 10] = [
    b"0",
    b"1",
    b"3",
    b"20",
    b"-1",
    b"-9223372036854775808",
    b"x",
    b"536870912",
    b"2147483648",
    b"9223372036854775807",
];

/// Each command and its arguments, one letter per argument as defined in [`argument`].
const COMMANDS: &[(&str, &str)] = &[
    ("get", "k"),
    ("set", "kvS"),
    ("set", "kv"),
    ("setnx", "kv"),
    ("setex", "ktv"),
    ("psetex", "ktv"),
    ("getset", "kv"),
    ("getdel", "k"),
    ("getex", "kG"),
    ("mget", "kK"),
    ("mset", "kvP"),
    ("msetnx", "kvP"),
    ("incr", "k"),
    ("decr", "k"),
    ("incrby", "ki"),
    ("decrby", "ki"),
    ("append", "kv"),
    ("strlen", "k"),
    ("getrange", "kii"),
    ("substr", "kii"),
    ("setrange", "kov"),
    ("incrbyfloat", "k7"),
    ("lcs", "kk6"),
    ("getbit", "k0"),
    ("setbit", "k01"),
    ("bitcount", "k2"),
    ("bitpos", "k12"),
    ("bitfield", "k3"),
    ("bitfield_ro", "k4"),
    ("bitop", "5kkK"),
    ("del", "kK"),
    ("unlink", "kK"),
    ("exists", "kK"),
    ("touch", "kK"),
    ("type", "k"),
    ("scan", "cC"),
    ("keys", "p"),
    ("rename", "kk"),
    ("renamenx", "kk"),
    ("copy", "kkY"),
    ("move", "ks"),
    ("randomkey", ""),
    ("object", "jk"),
    ("memory", "mkZ"),
    ("dbsize", ""),
    ("flushall", "F"),
    ("flushdb", "F"),
    ("expire", "ktE"),
    ("pexpire", "ktE"),
    ("expireat", "ktE"),
    ("pexpireat", "ktE"),
    ("persist", "k"),
    ("ttl", "k"),
    ("pttl", "k"),
    ("expiretime", "k"),
    ("pexpiretime", "k"),
    ("multi", ""),
    ("multi", ""),
    ("exec", ""),
    ("exec", ""),
    ("exec", ""),
    ("discard", ""),
    ("watch", "kK"),
    ("unwatch", ""),
    ("ping", "V"),
    ("echo", "v"),
    ("time", ""),
    ("hello", "hH"),
    ("auth", "vV"),
    ("select", "s"),
    ("reset", ""),
    ("client", "nV"),
    ("config", "gV"),
    ("config", "D"),
    ("command", "w"),
    ("save", ""),
    ("bgsave", "wv"),
    ("wait", "di"),
    ("slowlog", "lI"),
    ("latency", "aV"),
    ("nonsense", "U"),
];

/// Generates the argument for `letter`. A capital letter generates zero or more arguments.
fn argument(random: &mut StdRng, letter: char) -> Words {
    let one = |random: &mut StdRng, words: &[&[u8]]| vec![pick(random, words).to_vec()];
    let words: &[&[&[u8]]] = match letter {
        '0'..='7' => return random_bits::argument(random, letter),
        'k' => return one(random, &KEYS),
        'v' => return one(random, &VALUES),
        'i' => return one(random, &INTEGERS),
        't' => return one(random, &TIMES),
        'o' => return one(random, &OFFSETS),
        'c' => return one(random, &[b"0", b"0", b"0", b"x", b"1.0", b"99999999999999999999"]),
        'd' => return one(random, &[b"0", b"-1", b"x", b"1.5", b"9223372036854775808"]),
        'n' => return one(random, &[b"GETNAME", b"getname", b"SETNAME", b"NO-EVICT", b"x", b""]),
        's' if random.random_bool(0.8) => return one(random, &DATABASES),
        's' => return one(random, &[b"16", b"-1", b"01", b"4294967296", b"x", b"", b"1.5", b"9223372036854775808"]),
        'g' => return one(random, &[b"GET", b"x"]),
        'w' => return one(random, &[b"x", b""]),
        'l' => return one(random, &[b"GET", b"LEN", b"RESET", b"x"]),
        'a' => return one(random, &[b"LATEST", b"RESET", b"x"]),
        'h' => return one(random, &[b"2", b"3", b"1", b"4", b"x", b"", b"9223372036854775808"]),
        'p' => {
            let patterns: [&[u8]; 9] = [b"*", b"k*", b"k[0-2]", b"k[^0-2]", b"k?", b"\\k\\1", b"[", b"", b"k[1"];
            return one(random, &patterns);
        }
        'K' => return some(random, 3, |random| one(random, &KEYS)),
        'V' => return some(random, 3, |random| one(random, &VALUES)),
        'I' => return some(random, 3, |random| one(random, &INTEGERS)),
        'P' => return some(random, 3, |random| [one(random, &KEYS), one(random, &VALUES)].concat()),
        // Use only text: errors echo these arguments, and replace unprintable bytes.
        'U' => return some(random, 3, |random| one(random, &[b"", b"word", b"two words", b"\r\n", &[b'x'; 100]])),
        'S' => return some(random, 4, set_option),
        'G' => return some(random, 3, getex_option),
        'E' => return some(random, 4, |random| one(random, &[b"NX", b"XX", b"xx", b"GT", b"LT", b"lt", b"x", b""])),
        'j' => return one(random, &[b"ENCODING", b"encoding", b"REFCOUNT", b"IDLETIME", b"FREQ", b"x"]),
        'm' => return one(random, &[b"USAGE", b"usage", b"x"]),
        'Y' => &[
            &[],
            &[],
            &[b"REPLACE"],
            &[b"replace", b"DB", b"0", b"REPLACE"],
            &[b"db", b"0"],
            &[b"DB", b"1"],
            &[b"DB", b"15", b"REPLACE"],
            &[b"DB", b"16"],
            &[b"DB", b"-1"],
            &[b"DB", b"4294967296"],
            &[b"DB", b"x"],
            &[b"DB"],
            &[b"x"],
        ],
        'D' => &[&[b"GET", b"databases"]],
        'Z' => {
            &[&[], &[], &[b"SAMPLES", b"0"], &[b"samples", b"-1"], &[b"SAMPLES", b"x"], &[b"SAMPLES"], &[b"x", b"1"]]
        }
        'C' => &[
            &[b"COUNT", b"1000"],
            &[b"count", b"1000", b"MATCH", b"k*"],
            &[b"COUNT", b"1000", b"TYPE", b"string"],
            &[b"COUNT", b"1000", b"TYPE", b"list"],
            &[b"COUNT", b"0"],
            &[b"COUNT", b"x"],
            &[b"COUNT"],
            &[b"MATCH"],
            &[b"x", b"y"],
        ],
        'F' => &[&[], &[b"ASYNC"], &[b"sync"], &[b"x"], &[b"SYNC", b"ASYNC"], &[b"x"], &[b"x"], &[b"x"]],
        'H' => &[
            &[],
            &[b"AUTH"],
            &[b"AUTH", b"default", b"any"],
            &[b"AUTH", b"ann", b"any"],
            &[b"SETNAME"],
            &[b"SETNAME", b"ann"],
            &[b"SETNAME", b"an n"],
            &[b"SETNAME", b"an n", b"AUTH", b"ann", b"any"],
            &[b"x"],
        ],
        other => panic!("unknown argument letter {other:?}"),
    };
    pick(random, words).iter().map(|word| word.to_vec()).collect()
}

fn set_option(random: &mut StdRng) -> Words {
    let time = pick(random, &TIMES);
    let options: [&[&[u8]]; 14] = [
        &[b"NX"],
        &[b"XX"],
        &[b"GET"],
        &[b"get"],
        &[b"KEEPTTL"],
        &[b"EX", time],
        &[b"px", time],
        &[b"EXAT", time],
        &[b"PXAT", time],
        &[b"EX", b"50000000"],
        &[b"EX"],
        &[b"PERSIST"],
        &[b""],
        &[b"x"],
    ];
    pick(random, &options).iter().map(|word| word.to_vec()).collect()
}

fn getex_option(random: &mut StdRng) -> Words {
    let time = pick(random, &TIMES);
    let options: [&[&[u8]]; 9] = [
        &[b"EX", time],
        &[b"PX", time],
        &[b"exat", time],
        &[b"PXAT", time],
        &[b"PERSIST"],
        &[b"EX"],
        &[b"KEEPTTL"],
        &[b"GET"],
        &[b""],
    ];
    pick(random, &options).iter().map(|word| word.to_vec()).collect()
}

fn pick<T: Copy>(random: &mut StdRng, from: &[T]) -> T {
    from[random.random_range(0..from.len())]
}

/// Calls `one` fewer than `end` times, often not at all, and concatenates the results.
fn some(random: &mut StdRng, end: usize, mut one: impl FnMut(&mut StdRng) -> Words) -> Words {
    let count = random.random_range(0..end) * usize::from(random.random_bool(0.7));
    (0..count).flat_map(|_| one(random)).collect()
}

/// Returns the names of all generated commands.
pub fn names() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().map(|(name, _)| *name)
}

/// Generates a command, occasionally with one argument too many or too few.
pub fn command(random: &mut StdRng) -> Words {
    let (name, arguments) = pick(random, COMMANDS);
    let name = if random.random_bool(0.1) { name.to_uppercase() } else { name.to_string() };
    let mut words = vec![name.into_bytes()];
    for letter in arguments.chars() {
        words.extend(argument(random, letter));
    }
    match random.random_range(0..30) {
        // COMMAND without arguments describes the server.
        0 if words.len() > 1 && !words[0].eq_ignore_ascii_case(b"command") => drop(words.pop()),
        // Add text, because errors echo it. Skip HELLO, which applies the options before an invalid one.
        1 if !words[0].eq_ignore_ascii_case(b"hello") => {
            words.push(pick(random, &[b"v".as_slice(), b"", b"0", b"-1", b"NX", b"two words"]).to_vec())
        }
        _ => {}
    }
    words
}

/// Returns the keys that the commands use.
pub fn keys() -> &'static [&'static [u8]] {
    &KEYS
}
