//! Compares the direct path with the safe path: both must send the same commands and give the same reply.

use super::{TEST_MEMORY, on_script_thread};
use crate::redis::RequestError;
use crate::resp::ProtocolVersion::{Resp2, Resp3};
use crate::resp::{Arguments, Frame, ReplyWriter};
use crate::script::lua::direct::MAX_LEN;
use crate::script::lua::{Abort, Host, Vm, sha1};
use bytes::{Bytes, BytesMut};
use proptest::collection::vec;
use proptest::prelude::{Just, Strategy, any, prop_oneof};
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};
use skink_engine::command::{Form, Item, Sequence};
use std::cell::RefCell;
use std::fmt::Debug;

/// `show` returns all that a script can observe of its arguments, including the order of `pairs` and lengths with
/// holes. `note` sends that to the host, which compares it even if the script fails later.
const HELPERS: &str = "
    local function show(...)
        local parts = {select('#', ...)}
        local function add(value, depth)
            local kind = type(value)
            parts[#parts + 1] = kind == 'number' and ('%.17g'):format(value) or kind
            if kind == 'string' or kind == 'boolean' then
                parts[#parts + 1] = tostring(value)
            elseif kind == 'table' and depth < 40 then
                parts[#parts + 1] = #value
                for key, field in pairs(value) do add(key, depth + 1) add(field, depth + 1) end
            end
        end
        for index = 1, select('#', ...) do add((select(index, ...)), 0) end
        return table.concat(parts, ' ')
    end
    local function note(...) redis.acl_check_cmd(show(...)) return ... end
    local function nest(depth, value) for i = 1, depth do value = {value} end return value end
    local function list(len, value) local t = {} for i = 1, len do t[i] = value end return t end
";

#[derive(Debug, Clone)]
struct Case {
    source: String,
    keys: Vec<Bytes>,
    arguments: Vec<Bytes>,
    replies: Vec<Frame>,
    is_resp3: bool,
}

#[derive(Debug, PartialEq)]
struct Outcome {
    commands: Vec<Arguments>,
    reply: Result<BytesMut, Abort>,
}

/// Records commands, and answers with each of its replies in turn.
struct Recorder<'a> {
    commands: RefCell<Vec<Arguments>>,
    replies: &'a [Frame],
}

impl Host for Recorder<'_> {
    fn call(&mut self, arguments: Arguments) -> Result<Frame, Abort> {
        let (commands, is_abort) = (self.commands.get_mut(), arguments[0] == "abort");
        commands.push(arguments);
        if is_abort {
            return Err(Abort::Rejected("host".into()));
        }
        Ok(self.replies[commands.len() % self.replies.len()].clone())
    }

    fn is_allowed(&self, arguments: Arguments) -> Result<bool, RequestError> {
        self.commands.borrow_mut().push(arguments);
        Ok(true)
    }
}

fn run(vm: &mut Vm, case: &Case) -> Outcome {
    let script = vm.compile(sha1(b""), format!("{HELPERS}{}", case.source).as_bytes()).unwrap();
    let mut host = Recorder { commands: RefCell::default(), replies: &case.replies };
    let mut out = BytesMut::from("earlier reply");
    let mut writer = ReplyWriter::new(&mut out, if case.is_resp3 { Resp3 } else { Resp2 });
    let result = vm.run(&script, &case.keys, &case.arguments, &mut host, &mut writer);
    Outcome { commands: host.commands.into_inner(), reply: result.map(|()| out) }
}

/// Mostly short, and otherwise around a threshold: of the buffer for arguments, or of the direct path.
fn bytes() -> impl Strategy<Value = Bytes> {
    let len = prop_oneof![4 => 126..131_usize, 1 => MAX_LEN - 12..MAX_LEN + 2];
    prop_oneof![
        8 => vec(any::<u8>(), 0..6).prop_map(Bytes::from),
        8 => select(&["ok", "err", "map", "a", "b", "1", "\r\n", "\"/\\"][..]).prop_map(Bytes::from),
        1 => (len, any::<u8>()).prop_map(|(len, byte)| vec![byte; len].into()),
    ]
}

/// Up to `max_len` entries with different keys. If a key were set to nil and then set again, its place in the order of
/// `pairs` would depend on whether the collector ran in between.
fn entries<K: Debug + PartialEq, V: Debug>(
    entry: impl Strategy<Value = (K, V)>,
    max_len: usize,
) -> impl Strategy<Value = Vec<(K, V)>> {
    vec(entry, 0..=max_len).prop_map(|all| {
        all.into_iter().fold(Vec::new(), |mut kept: Vec<(K, V)>, entry| {
            kept.retain(|(key, _)| *key != entry.0);
            kept.push(entry);
            kept
        })
    })
}

fn double() -> impl Strategy<Value = f64> {
    prop_oneof![any::<u64>().prop_map(f64::from_bits), select(&[0.0, -0.0, 0.1, 3.0, f64::NAN, f64::INFINITY][..])]
}

fn frame() -> impl Strategy<Value = Frame> {
    let text = || select(&["OK", "", "ERR a", "a\r\nb", "not enough memory"][..]);
    let leaf = prop_oneof![
        text().prop_map(Frame::simple),
        text().prop_map(Frame::error),
        any::<i64>().prop_map(Frame::Integer),
        bytes().prop_map(Frame::Bulk),
        bytes().prop_map(Frame::Text),
        double().prop_map(Frame::Double),
        any::<bool>().prop_map(Frame::Boolean),
        select(vec![Frame::Null, Frame::NullArray, Frame::Null, Frame::NullArray, Frame::Pushes(Vec::new())]),
    ];
    leaf.prop_recursive(3, 12, 4, |inner| {
        // The address of a table would decide the order of a map or a set that has it as a key.
        let key = || bytes().prop_map(Frame::Bulk);
        let form = select(&[Form::Array, Form::Set, Form::Map, Form::Pairs][..]);
        prop_oneof![
            vec(inner.clone(), 0..5).prop_map(Frame::Array),
            vec(key(), 0..5).prop_map(Frame::Set),
            entries((key(), inner.clone()), 3).prop_map(Frame::Map),
            entries((key(), inner.clone()), 3).prop_map(Frame::PairMap),
            (inner.clone(), 16..23).prop_map(|(it, depth)| (0..depth).fold(it, |it, _| Frame::Array(vec![it]))),
            (form, entries((bytes(), inner), 3)).prop_map(|(form, pairs)| sequence(form, &pairs)),
        ]
    })
}

fn sequence(form: Form, pairs: &[(Bytes, Frame)]) -> Frame {
    fn add<'a>(frame: &'a Frame, items: &mut Vec<Item<'a>>) {
        items.push(match frame {
            Frame::Integer(number) => Item::Integer(*number),
            Frame::Double(number) => Item::Double(*number),
            Frame::Bulk(bytes) => Item::Bytes(bytes),
            Frame::Array(elements) => Item::Array(elements.len()),
            Frame::Null => Item::Null,
            Frame::NullArray => Item::NullArray,
            _ => Item::Decimal(b"1e+30"),
        });
        if let Frame::Array(elements) = frame {
            elements.iter().for_each(|element| add(element, items));
        }
    }
    let mut items = Vec::new();
    for (key, value) in pairs {
        items.push(Item::Bytes(key));
        if form != Form::Set {
            add(value, &mut items);
        }
    }
    Frame::Sequence(Box::new(Sequence::of(form, items)))
}

/// Mostly valid MessagePack. The keys of maps are never tables.
fn message_pack() -> impl Strategy<Value = Bytes> {
    let with_marker = |marker: u8, len| vec(any::<u8>(), len).prop_map(move |field| [vec![marker], field].concat());
    let string = || bytes().prop_map(|it| [&[0xdb][..], &(it.len() as u32).to_be_bytes(), &it].concat());
    let scalar = move || {
        prop_oneof![
            3 => string(),
            3 => select(&[0x00, 0x01, 0x7f, 0xc0, 0xc0, 0xc2, 0xc3, 0xe0, 0xff][..]).prop_map(|it| vec![it]),
            2 => (0..8_u8).prop_flat_map(move |kind| with_marker(0xcc + kind, 1 << (kind % 4))),
            1 => prop_oneof![with_marker(0xca, 4), with_marker(0xcb, 8), Just(b"\xca\x7f\xc0\0\0".to_vec())],
        ]
    };
    let value = scalar().prop_recursive(3, 24, 8, move |inner| {
        let entry = (prop_oneof![8 => string(), 1 => scalar()], inner.clone());
        prop_oneof![
            vec(inner.clone(), 0..10).prop_map(|it| [vec![0x90 + it.len() as u8], it.concat()].concat()),
            entries(entry, 9).prop_map(|it| {
                let header = vec![0xde, 0, it.len() as u8];
                it.into_iter().fold(header, |packed, (key, value)| [packed, key, value].concat())
            }),
            (select(vec![&b"\x91"[..], b"\x81\xa1a"]), 8..23_usize, inner).prop_map(|(level, depth, it)| [
                level.repeat(depth),
                it
            ]
            .concat()),
        ]
    });
    let suffix = select(vec![&b"\x01"[..], b"\xc1", b"\xd4\0\0", b"\xdd\xff\xff\xff\xff"]);
    (value, 0..10, suffix).prop_map(|(value, damage, suffix)| match damage {
        0 => value[..value.len() - 1].to_vec().into(),
        1 => [&value, suffix].concat().into(),
        2 => [b"\x92", &value[..], suffix].concat().into(),
        _ => value.into(),
    })
}

fn expression() -> impl Strategy<Value = String> {
    let atoms = "nil true false 0 -0 1 -7 0.1 1e14-1 1e14 -1e14 2^53 2^63 -2^63 0/0 1/0 '' 'a' 'get' 'abort' KEYS \
                 KEYS[1] KEYS[2] ARGV ARGV[1] cjson.null type {} cmsgpack.unpack(ARGV[1]) cmsgpack.unpack(ARGV[2])";
    let leaf = prop_oneof![
        20 => select(atoms.split(' ').collect::<Vec<_>>()).prop_map(str::to_owned),
        1 => (MAX_LEN - 12..MAX_LEN + 2).prop_map(|len| format!("('x'):rep({len})")),
        1 => select(&[20, 300, 7999][..]).prop_map(|len| format!("redis.pcall(unpack(list({len}, 'abc')))")),
    ];
    leaf.prop_recursive(4, 16, 3, |inner| {
        let several = || vec(inner.clone(), 0..4).prop_map(|it| it.join(", "));
        let key = select(&["'a'", "'b'", "'c\\n'", "'ok'", "'err'", "'map'", "'double'", "1", "2", "3", "0.5"][..]);
        let fields = entries((key, inner.clone()), 3)
            .prop_map(|it| it.iter().map(|(key, value)| format!("[{key}] = {value}")).collect::<Vec<_>>());
        let functions = ["redis.call", "redis.pcall", "cjson.encode", "cmsgpack.unpack"];
        let forms = [
            "F(X)",
            "F('get', X)",
            "pcall(F, X)",
            "pcall(function() return (F(X)) end)",
            "coroutine.resume(coroutine.create(F), X)",
            "coroutine.wrap(function() return F(X) end)()",
            "pcall(table.foreach, {'get', 'abort', 'get'}, F)",
            "pcall(string.gsub, 'ab', '.', F)",
        ];
        prop_oneof![
            4 => (select(forms.to_vec()), select(functions.to_vec()), inner.clone())
                .prop_map(|(form, name, it)| format!("note({})", form.replace('F', name).replace('X', &it))),
            2 => several().prop_map(|it| format!("note(pcall(redis.call, unpack({{{it}}})))")),
            2 => inner.clone().prop_map(|it| format!("note(pcall(cjson.encode, ({it})))")),
            3 => several().prop_map(|it| format!("{{{it}}}")),
            2 => fields.prop_map(|it| format!("{{{}}}", it.join(", "))),
            1 => (8..13, inner.clone()).prop_map(|(depth, it)| format!("nest({depth}, {it})")),
            1 => several().prop_map(|it| format!("setmetatable({{{it}}}, {{__is_cjson_array = true}})")),
        ]
    })
}

fn case() -> impl Strategy<Value = Case> {
    let start = select(&["", "", "", "", "redis.setresp(3)", "cjson.encode_number_precision(3)"][..]);
    let source = (start, expression(), expression()).prop_map(|(start, first, second)| {
        format!(
            "{start}
            note(KEYS, pcall(cmsgpack.unpack, ARGV[1]))
            note(pcall(redis.call, 'get', unpack(KEYS)))
            note({first})
            return {second}"
        )
    });
    (source, vec(bytes(), 0..8), vec(message_pack(), 2), vec(frame(), 1..4), any::<bool>())
        .prop_map(|(source, keys, arguments, replies, is_resp3)| Case { source, keys, arguments, replies, is_resp3 })
}

/// Calls `check` with generated cases, and with a VM for each path: the direct one first. `PROPTEST_CASES` scales the
/// number of cases, and 256 stands for `cases`.
fn compare<S: Strategy>(cases: u32, strategy: fn() -> S, check: fn(&mut [Vm; 2], S::Value)) {
    on_script_thread(|| {
        let vms = RefCell::new([Vm::new().unwrap(), Vm::without_direct_path().unwrap()]);
        vms.borrow().iter().for_each(|vm| vm.limits.set_max_memory(TEST_MEMORY));
        let config = Config { cases: Config::default().cases * cases / 256, ..Config::default() };
        let result = TestRunner::new(Config { failure_persistence: None, ..config }).run(&strategy(), |value| {
            check(&mut vms.borrow_mut(), value);
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("{error:.5000}"));
    });
}

#[test]
fn both_paths_give_the_same_outcome() {
    compare(2048, case, |[direct, safe], case| assert_eq!(run(direct, &case), run(safe, &case)));
}

/// The paths leave different garbage, so either may reach the limit first. Until then, they must agree.
#[test]
fn both_paths_agree_until_memory_runs_out() {
    const LIMIT: usize = 4 << 20;
    // Around the ballast at which reservations end, and just below the limit.
    let strategy = || (case(), prop_oneof![LIMIT / 8..LIMIT / 3, LIMIT - (200 << 10)..LIMIT]);
    compare(256, strategy, |vms, (mut case, ballast)| {
        case.source = format!("local ballast = ('x'):rep(1024):rep({}) {}", ballast >> 10, case.source);
        let [direct, safe] = vms.each_mut().map(|vm| {
            vm.lua.gc_collect().unwrap();
            vm.limits.set_max_memory(LIMIT);
            run(vm, &case)
        });
        let is_over = |it: &Outcome| matches!(&it.reply, Err(Abort::Rejected(reason)) if reason.contains("memory"));
        if is_over(&direct) || is_over(&safe) {
            assert!(direct.commands.iter().zip(&safe.commands).all(|(direct, safe)| direct == safe));
        } else {
            assert_eq!(direct, safe);
        }
    });
}
