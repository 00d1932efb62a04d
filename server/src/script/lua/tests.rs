//! Runs scripts against a fake host. Expected replies show each line break as a space.

mod differential;

use super::compiler::MAX_CACHED_SCRIPTS;
use super::from_lua::MAX_DEPTH;
use super::limits::{MAX_EXPANSION, Reservation, root_cause};
use super::{Abort, Host, MAX_SOURCE_LEN, STACK_SIZE, Vm, sha1, to_lua};
use crate::redis::{RequestError, invalid};
use crate::resp::ProtocolVersion::{Resp2, Resp3};
use crate::resp::{Arguments, Frame, ProtocolVersion, ReplyWriter};
use crate::util::hex;
use bytes::{Bytes, BytesMut};
use mlua::{Function, LuaString, Value};
use skink_engine::command::{Form, Item, Sequence};
use skink_engine::env::memory::MemoryBudget;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// The memory limit of these tests. It is low, so that they reach it quickly.
const TEST_MEMORY: usize = 64 << 20;

/// Holds the cancel flag, which also records a call of `unreachable`.
struct FakeHost(Arc<AtomicBool>);

impl Host for FakeHost {
    fn call(&mut self, arguments: Arguments) -> Result<Frame, Abort> {
        let sequence = |form| Frame::Sequence(Box::new(Sequence::of(form, [Item::Bytes(b"a"), Item::Double(1.5)])));
        Ok(match &arguments[0][..] {
            b"echo" => Frame::Bulk(arguments[1].clone()),
            b"list" => Frame::Array(arguments[1..].iter().cloned().map(Frame::Bulk).collect()),
            b"scalars" => Frame::Array(vec![Frame::OK, Frame::Boolean(true), Frame::Null, Frame::Integer(-7)]),
            b"map" => sequence(Form::Map),
            b"pairs" => sequence(Form::Pairs),
            b"members" => Frame::Set(vec![Frame::bulk("a")]),
            b"abort" => return Err(Abort::Rejected("host".into())),
            b"panic" => panic!("the host has a bug"),
            b"unreachable" => Frame::Boolean(self.0.swap(true, Ordering::Relaxed)),
            b"cancel" => {
                assert!(!self.0.swap(true, Ordering::Relaxed), "a command ran after cancellation");
                Frame::Null
            }
            b"cancel soon" => {
                let flag = self.0.clone();
                thread::spawn(move || {
                    thread::sleep(Duration::from_millis(10));
                    flag.store(true, Ordering::Relaxed);
                });
                Frame::OK
            }
            _ => Frame::error("CODE text"),
        })
    }

    fn is_allowed(&self, arguments: Arguments) -> Result<bool, RequestError> {
        arguments.get(1).map(|key| key == "public").ok_or(invalid("invalid"))
    }
}

fn on_script_thread(test: impl FnOnce() + Send) {
    let builder = thread::Builder::new().stack_size(STACK_SIZE);
    thread::scope(|scope| drop(builder.spawn_scoped(scope, test).unwrap()));
}

fn with_vm(test: impl FnOnce(&mut Vm) + Send) {
    on_script_thread(|| {
        let mut vm = Vm::new().unwrap();
        vm.limits.set_max_memory(TEST_MEMORY);
        test(&mut vm);
    });
}

fn run_as(vm: &mut Vm, version: ProtocolVersion, source: &str) -> String {
    let (sha, mut out, mut host) = (sha1(source.as_bytes()), BytesMut::new(), FakeHost(Arc::default()));
    vm.set_cancel_flag(host.0.clone());
    let script = match vm.cached(&sha).map_or_else(|| vm.compile(sha, source.as_bytes()), Ok) {
        Ok(script) => script,
        Err(error) => return error.to_string(),
    };
    let result = vm.run(&script, &["k".into()], &["a".into()], &mut host, &mut ReplyWriter::new(&mut out, version));
    assert!(!source.contains("unreachable") || !host.0.load(Ordering::Relaxed), "{source} went on");
    match result {
        Ok(()) => String::from_utf8_lossy(&out).trim_end().replace("\r\n", " ").replace(&hex(&sha), "SHA"),
        Err(Abort::Rejected(reason)) => format!("aborted: ERR {reason}"),
        Err(Abort::Unavailable(reply)) => format!("aborted: {reply}"),
    }
}

/// Asserts that the reply contains `part`.
fn expect(vm: &mut Vm, source: &str, part: &str) {
    let reply = run_as(vm, Resp2, source);
    assert!(reply.contains(part), "{source:.300} gave {reply:.300}");
}

fn expect_replies(version: ProtocolVersion, cases: &[(&str, &str)]) {
    with_vm(|vm| cases.iter().for_each(|(source, reply)| assert_eq!(run_as(vm, version, source), *reply, "{source}")));
}

#[test]
fn converts_for_resp2() {
    let cases = [
        ("", "$-1"),
        ("return {KEYS[1], ARGV[1], -3.9, true, false, type, nil, 1}", "*6 $1 k $1 a :-3 :1 $-1 $-1"),
        ("return 0/0", ":-9223372036854775808"),
        ("return {{ok='a\\nb'}, {err='c\\rd'}, {double=2}, {big_number='1\\n2'}}", "*4 +a b -c d $1 2 $3 1 2"),
        ("return setmetatable({}, {__index=error, __len=error})", "*0"),
        ("return redis.call('scalars')", "*4 +OK :1 $-1 :-7"),
        ("return {redis.call('map'), redis.call('pairs')}", "*2 *2 $1 a $3 1.5 *2 $1 a $3 1.5"),
        ("return redis.call('echo', 0.1)", "$3 0.1"),
        ("return server.call('echo', 2^53)", "$16 9007199254740992"),
        ("return #redis.call('echo', '\\r\\n\\0\\255')", ":4"),
    ];
    expect_replies(Resp2, &cases);
}

#[test]
fn converts_for_resp3() {
    let cases = [
        ("redis.setresp(3) return {true, false}", "*2 #t #f"),
        ("return {true, false}", "*2 :1 _"),
        ("return {{big_number='12'}, {verbatim_string={format='md', string='a'}}}", "*2 (12 =5 md :a"),
        ("redis.setresp(3) local t = redis.call('scalars') return {t, t[4]}", "*2 *2 +OK #t :-7"),
        ("redis.setresp(3) return {redis.call('map'), redis.call('members')}", "*2 %1 $1 a ,1.5 ~1 $1 a"),
        ("redis.setresp(3) return redis.call('pairs')", "*1 *2 $1 a ,1.5"),
    ];
    expect_replies(Resp3, &cases);
}

#[test]
fn a_script_sees_the_reply_that_a_client_would() {
    let sequence = |form, items: &[Item<'_>]| Frame::Sequence(Box::new(Sequence::of(form, items.iter().copied())));
    let pair = || vec![(Frame::bulk("k"), Frame::Array(vec![Frame::Double(f64::NAN)]))];
    let nested = [Item::Array(2), Item::Integer(-1), Item::Array(1), Item::Decimal(b"1e+30"), Item::Array(0)];
    let frames = [
        Frame::simple("a\r\nb"),
        Frame::error("ERR a\nb"),
        Frame::Null,
        Frame::Array(vec![Frame::Boolean(false), Frame::Boolean(true), Frame::Double(f64::NEG_INFINITY)]),
        Frame::Array(
            [&b""[..], b"a\0b", b"\xff", "é".as_bytes(), &[b'x'; 257]].map(|it| Frame::bulk(it.to_vec())).into(),
        ),
        Frame::Set(vec![Frame::Integer(7)]),
        Frame::Map(pair()),
        Frame::PairMap(pair()),
        sequence(Form::Array, &nested),
        sequence(Form::Set, &[Item::Bytes(b"\xff")]),
        sequence(Form::Map, &[Item::Bytes(b"k"), Item::Array(1), Item::Double(-0.0)]),
        sequence(Form::Pairs, &[Item::Bytes(b"a"), Item::Double(0.1), Item::Bytes(b"b"), Item::Decimal(b"2")]),
    ];
    with_vm(|vm| {
        for (frame, version) in frames.iter().flat_map(|frame| [(frame, Resp2), (frame, Resp3)]) {
            let (mut direct, mut converted) = (BytesMut::new(), BytesMut::new());
            frame.write(&mut ReplyWriter::new(&mut direct, version));
            let value = to_lua::convert(&vm.lua, frame, version).unwrap();
            vm.encoder.write(&vm.lua, &value, version, &mut ReplyWriter::new(&mut converted, version)).unwrap();
            assert_eq!(converted, direct, "{frame:?} in {version:?}");
        }
        // The encoder would hide a line break.
        let status = to_lua::convert(&vm.lua, &frames[0], Resp2).unwrap();
        assert_eq!(status.as_table().unwrap().raw_get::<String>("ok").unwrap(), "a  b");
    });
}

#[test]
fn arguments_of_any_length_keep_their_bytes() {
    let source = r"
        for len = 0, 300 do
            local sent = {('a'):rep(len), '', ('\255'):rep(len % 70), 'b', ('c'):rep(300 - len)}
            local received = redis.call('list', unpack(sent))
            assert(#received == #sent and table.concat(received, ',') == table.concat(sent, ','))
        end";
    expect_replies(Resp2, &[(source, "$-1")]);
}

#[test]
fn errors_have_the_form_of_redis() {
    let cases = [
        ("#!lua\nredis.call('x')", "-CODE text script: SHA, on @user_script:2."),
        ("error('x')", "-ERR user_script:1: x script: SHA, on @user_script:1."),
        ("error()", "-ERR nil script: SHA, on @user_script:1."),
        ("error({})", "-ERR unknown error script: SHA, on @user_script:1."),
        ("redis.acl_check_cmd('x')", "-ERR invalid script: SHA, on @user_script:1."),
        ("return redis.pcall('x')", "-CODE text"),
        ("return redis.pcall('echo', nil)", "-ERR Lua redis lib command arguments must be strings or integers"),
        ("return {pcall(redis.call, 'x')}", "*2 $-1 $9 CODE text"),
        ("return {xpcall(function() redis.call('x') end, type)}", "*2 $-1 $5 table"),
        ("return {xpcall(cjson.decode, type)}", "*2 $-1 $6 string"),
        ("return type(select(2, coroutine.resume(coroutine.create(cjson.decode))))", "$6 string"),
        ("return {redis.error_reply('a'), redis.error_reply('-A b')}", "*2 -ERR a -A b"),
    ];
    expect_replies(Resp2, &cases);
    with_vm(|vm| {
        expect(vm, "\nreturn +", "ERR Error compiling script (new function): user_script:2: ");
        expect(vm, "\nunpack(nil)", "-ERR user_script:2: invalid argument #1");
        expect(vm, "\nmath.randomseed({})", "-ERR user_script:2: bad argument");
        expect(vm, "return {pcall(function() math.randomseed({}) end)}", " user_script:1: bad argument");
        assert!(run_as(vm, Resp2, "error(('x'):rep(1e6))").len() < 20_000);
    });
}

#[test]
fn provides_the_redis_api_and_lua_5_1() {
    let conditions = [
        "redis.sha1hex('') == 'da39a3ee5e6b4b0d3255bfef95601890afd80709'",
        "redis.acl_check_cmd('get', 'public') and redis.acl_check_cmd('get', 'private') == false",
        "redis.replicate_commands() and pcall(redis.set_repl, redis.REPL_NONE) and not pcall(redis.set_repl, 4)",
        "pcall(redis.log, redis.LOG_WARNING, 'a', nil, 1) and not pcall(redis.log, 4, 'a')",
        "redis.REDIS_VERSION_NUM == 0x70400",
        "tostring(0.1 + 0.2) == '0.3' and tostring(1e14) == '1e+14' and 10 / 2 .. '' == '5'",
        "table.getn({1}) + math.mod(7, 4) + math.pow(2, 2) == 8 and string.gfind('ab', '.')() == 'a'",
        "('a-b'):gsub('%-', '%%%-%0') == 'a%--b'",
        "select('#', unpack({}, 1, 7999)) == 7999 and not pcall(unpack, {}, 1, 8000)",
        "not pcall(unpack, setmetatable({('x'):rep(8000):byte(1, -1)}, {__len = function() return 0 end}))",
        "tostring(cjson.null) == 'userdata: (nil)'",
        "not math.randomseed('0') and math.random(1000) == 171 and math.random(11, 20) == 18",
        "coroutine.wrap(function(a) coroutine.yield(redis.call('echo', a)) end)(1) == '1'",
    ];
    with_vm(|vm| {
        conditions
            .iter()
            .for_each(|condition| assert_eq!(run_as(vm, Resp2, &format!("return {condition}")), ":1", "{condition}"))
    });
}

#[test]
fn translation_keeps_lines_and_syntax_errors() {
    with_vm(|vm| {
        let source = "local function f(...) --[[\0\n]] local s = [[\n\0\r\n]] .. '\0\\\n' error(arg[2]) end f(5, 6)";
        expect(vm, source, "-ERR user_script:5: 6 script: SHA, on @user_script:5.");
        for rest in ["\0 + 1", ", '\0", ", '\\", ", [[\0", ", [=[]]", ", [=", "--[[\0", "end ...", ", function(...)"] {
            expect(vm, &format!("return arg {rest}"), "ERR Error compiling script");
        }
    });
}

#[test]
fn parses_the_shebang() {
    with_vm(|vm| {
        let script = vm.compile([0; 20], b"#!lua flags=allow-oom,no-writes\n").unwrap();
        assert!(script.has_shebang && script.is_read_only);
        assert!(!vm.compile([0; 20], b"#!lua flags=\n").unwrap().is_read_only);
        expect(vm, "#!lua", "ERR Invalid script shebang");
        expect(vm, "#!sh\n", "ERR Unexpected engine in script shebang: #!sh");
        expect(vm, "#!lua a=b\n", "ERR Unknown lua shebang option: a=b");
        expect(vm, "#!lua flags=a\n", "ERR Unexpected flag in script shebang: a");
    });
}

#[test]
fn scripts_share_no_state_and_reach_nothing_outside() {
    with_vm(|vm| {
        for name in "getfenv setfenv load loadstring loadfile dofile require debug print io newproxy".split(' ') {
            expect(vm, &format!("return {name}"), &format!("nonexistent global variable '{name}'"));
        }
        for table in ["_G", "redis", "cjson", "string", "getmetatable('')", "getmetatable(_G)"] {
            for change in ["t.x = 1", "rawset(t, 'x', 1)", "setmetatable(t, {})", "table.insert(t, 1)"] {
                expect(vm, &format!("local t = {table} {change}"), "Attempt to modify a readonly table");
            }
        }
        let bytecode = mlua::chunk::Compiler::new().compile("return 1").unwrap();
        assert!(vm.compile([0; 20], &bytecode).is_err());
        let source = "assert(table.remove(KEYS)) local r = math.random() .. math.random() math.randomseed(1) return r";
        let replies = [(); 3].map(|()| run_as(vm, Resp2, source));
        assert_ne!(replies[1], replies[2]);
    });
}

#[test]
fn each_run_sees_its_own_keys_and_arguments() {
    with_vm(|vm| {
        let mut scripts = Vec::new();
        for input in ["a", "b", "c"] {
            // All but the first are compiled after a run.
            let source = b"--!optimize 2\nlocal function f() return KEYS[1] .. ARGV[1] end return f() .. _G.KEYS[1]";
            scripts.push(vm.compile(sha1(input.as_bytes()), source).unwrap());
            for script in &scripts {
                let (inputs, mut out) = ([Bytes::from(input)], BytesMut::new());
                let mut reply = ReplyWriter::new(&mut out, Resp2);
                vm.run(script, &inputs, &inputs, &mut FakeHost(Arc::default()), &mut reply).unwrap();
                assert_eq!(out, format!("$3\r\n{}\r\n", input.repeat(3)));
            }
        }
    });
}

#[test]
fn removed_builtins_cannot_be_called_directly() {
    with_vm(|vm| {
        for call in ["typeof(1)", "rawlen({})", "bit32.band(1)", "buffer.len(1)", "vector.create(1, 2, 3)"] {
            expect(vm, &format!("--!optimize 2\nreturn {call}"), "nonexistent global variable");
        }
        for call in ["math.clamp(1, 2, 3)", "math.round(1)", "table.unpack({1})"] {
            expect(vm, &format!("--!optimize 2\nreturn {call}"), "attempt to call a nil value");
        }
        expect(vm, "--!optimize 2\nreturn tostring(0.1 + 0.2)", "$3 0.3");
    });
}

/// Ways to run the function `f` that might hide its error.
const CATCHERS: [&str; 9] = [
    "f()",
    "pcall(pcall, f)",
    "xpcall(f, function() return 1 end)",
    "xpcall(error, f)",
    "coroutine.resume(coroutine.create(f))",
    "pcall(coroutine.wrap(function() pcall(f) end))",
    "pcall(tostring, setmetatable({}, {__tostring = f}))",
    "pcall(table.sort, {1, 2}, f)",
    "pcall(string.gsub, 'a', 'a', f)",
];

#[test]
fn words_of_a_memory_error_abort_only_when_raised_as_a_string() {
    with_vm(|vm| {
        for words in ["not enough memory", "error in error handling", "resulting string too large"] {
            expect(vm, &format!("pcall(error, '{words}', 0)"), "aborted: ERR script");
            for source in [format!("return {{err = '{words}'}}"), format!("error({{err = '{words}'}})")] {
                let reply = run_as(vm, Resp2, &source);
                assert!(reply.starts_with(&format!("-{words}")), "{source}: {reply}");
            }
        }
    });
}

#[test]
fn aborts_cannot_be_caught() {
    with_vm(|vm| {
        for catcher in CATCHERS {
            let script = |body, rest| format!("--!optimize 2\nlocal function f() {body} end {catcher} {rest}");
            let unreachable = "redis.call('unreachable')";
            expect(vm, &script("redis.pcall('abort')", unreachable), "aborted: ERR host");
            expect(vm, &script("string.rep('x', 2^27)", unreachable), "aborted: ERR script exceeded the memory");
            expect(vm, &script("redis.call('cancel soon') while true do end", ""), "time limit");
        }
        expect(vm, "redis.call('cancel soon') string.find(('a'):rep(99), ('a*'):rep(30) .. 'b')", "time limit");
    });
}

#[test]
fn no_command_follows_cancellation_in_a_builtin() {
    // `sort` calls its function without an interrupt.
    with_vm(|vm| expect(vm, "table.sort({'cancel', 'cancel', 'cancel'}, redis.call)", "time limit"));
}

#[test]
fn host_panics_cannot_be_caught() {
    for catcher in CATCHERS {
        with_vm(|vm| {
            let source = format!("local function f() redis.pcall('panic') end {catcher} while true do end");
            let panic = catch_unwind(AssertUnwindSafe(|| run_as(vm, Resp2, &source))).unwrap_err();
            assert_eq!(panic.downcast_ref(), Some(&"the host has a bug"));
        });
    }
}

#[test]
fn next_command_does_not_get_a_reply_lost_to_stack_overflow() {
    // At one of these depths, there is room for the direct path but not for the safe one.
    let source = "
        local function dive(depth) if depth == 0 then redis.call('x') else dive(depth - 1) end end
        local overflows = 0
        for depth = 19980, 20000 do
            local _, problem = coroutine.resume(coroutine.create(dive), depth)
            overflows = overflows + (type(problem) == 'string' and 1 or 0)
            assert(redis.pcall('echo', nil).err:find('must be strings'))
        end
        return 0 < overflows and overflows < 20";
    expect_replies(Resp2, &[(source, ":1")]);
}

#[test]
fn memory_limit_can_be_raised_to_its_maximum() {
    with_vm(|vm| {
        let allocate = |mib| format!("return #('x'):rep(2^20):rep({mib}) / 2^20");
        expect(vm, &allocate(65), "memory limit of 64 MiB");
        vm.set_memory_limit(MemoryBudget::UNLIMITED);
        expect(vm, &allocate(65), ":65");
        expect(vm, &allocate(257), "memory limit of 256 MiB");
    });
}

#[test]
fn memory_limit_ignores_garbage() {
    with_vm(|vm| {
        let keep = |mib| format!("local s = ('x'):rep(2^20) for i = 1, {mib} do ARGV[i] = s .. i end return 'done'");
        for (mib, reply) in [(60, "done"), (70, "memory limit"), (60, "done")] {
            expect(vm, &keep(mib), reply);
        }
        expect(vm, "local s = ('x'):rep(2^22) for i = 1, 40 do s = s .. i end return 'done'", "done");
    });
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn conversions_count_toward_the_memory_limit() {
    with_vm(|vm| {
        let bombs = [
            "redis.pcall('scalars')",
            "select(2, pcall(cjson.decode, '[0' .. (',[]'):rep(99) .. ']'))",
            r"select(2, pcall(cmsgpack.unpack, ('\145'):rep(99) .. 0))",
            r"select(2, pcall(cmsgpack.unpack, ('\145'):rep(99))) .. i .. text",
        ];
        expect(vm, "return #('x'):rep(1000):rep(66000)", ":66000000");
        for bomb in bombs {
            // The first conversion has a reservation, which must not outlast it.
            let source = format!(
                "local text = ('x'):rep(1000) local function f(i) return {bomb} end
                f(0) local ballast = text:rep(66000)
                for i = 1, 40000 do ARGV[i] = f(i) end redis.call('unreachable')"
            );
            expect(vm, &source, "aborted: ERR script exceeded the memory limit");
        }
    });
}

fn reply(vm: &Vm, frame: &Frame) -> mlua::Result<()> {
    to_lua::convert(&vm.lua, frame, Resp2).map(drop)
}

fn decode(vm: &Vm, decoder: &str, input: &[u8]) -> mlua::Result<Value> {
    vm.lua.load(decoder).eval::<Function>()?.call(LuaString::wrap(input))
}

#[test]
fn the_allocator_stops_a_conversion_that_does_not_fit() {
    /// Builds values from a string of the given length, or from so many small elements that they need as much.
    type Bomb = fn(&Vm, usize) -> mlua::Result<()>;
    let small = 1 << 18;
    // Enough for a reservation, but not for that of a bomb.
    let large = 3 << 20;
    let bombs: [(usize, Bomb); 9] = [
        (large, |vm, len| vm.environment.enter(&vm.lua, None, &[vec![0; len].into()], &[])),
        (large, |vm, len| vm.environment.enter(&vm.lua, None, &[], &vec![Bytes::new(); len / 16])),
        (large, |vm, len| reply(vm, &Frame::bulk(vec![0; len]))),
        (large, |vm, len| reply(vm, &Frame::Array(vec![Frame::bulk(vec![0; len])]))),
        (small, |vm, len| reply(vm, &Frame::Array(vec![Frame::OK; len / 32]))),
        (large, |vm, len| decode(vm, "cjson.decode", format!("\"{}\"", "x".repeat(len / 2)).as_bytes()).map(drop)),
        (small, |vm, len| decode(vm, "cjson.decode", format!("[{}0]", "[],".repeat(len / 32)).as_bytes()).map(drop)),
        (large, |vm, len| {
            let input = [&[0xc6][..], &(len as u32 / 2).to_be_bytes(), &vec![0; len / 2]].concat();
            decode(vm, "cmsgpack.unpack", &input).map(drop)
        }),
        (small, |vm, len| decode(vm, "cmsgpack.unpack", &[vec![0xdd], vec![0x90; len / 32]].concat()).map(drop)),
    ];
    for (index, (room, bomb)) in bombs.into_iter().enumerate() {
        with_vm(|vm| {
            let limit = vm.lua.used_memory() + room;
            vm.lua.set_memory_limit(limit).unwrap();
            assert_eq!(Reservation::new(&vm.lua, 1).is_some(), room == large);
            let error = bomb(vm, room + small).expect_err(&format!("bomb {index}"));
            assert!(matches!(root_cause(&error), mlua::Error::MemoryError(_)), "bomb {index}: {error}");
        });
    }
}

#[test]
fn garbage_of_a_long_conversion_stays_near_the_limit() {
    let conversions: [fn(&Vm) -> mlua::Result<()>; 2] = [
        |vm| vm.environment.enter(&vm.lua, None, &[], &vec![Bytes::new(); 50_000]),
        |vm| reply(vm, &Frame::Array(vec![Frame::bulk(""); 50_000])),
    ];
    for convert in conversions {
        with_vm(|vm| {
            let result = vm.limits.enforce(&vm.lua, || {
                let _ballast = vm.lua.create_string(vec![0; TEST_MEMORY - (1 << 20)])?;
                // Luau's own collector now waits for the heap to double.
                vm.lua.gc_collect()?;
                convert(vm)?;
                assert!(vm.lua.used_memory() < TEST_MEMORY + (5 << 20), "{} bytes", vm.lua.used_memory());
                Ok(())
            });
            assert_eq!(result, Ok(()));
        });
    }
}

#[test]
fn the_densest_inputs_fit_their_reservation() {
    // Empty arrays, nested arrays, and maps whose keys and values are maps.
    for element in [&b"\x90"[..], b"\x91\x91\x91\x90", b"\x83\x80\x80\x80\x80\x80\x80"] {
        with_vm(|vm| {
            // The last element doubles the array.
            let input = [b"\xdc\x10\x01", &element.repeat(0x1001)[..]].concat();
            let before = vm.lua.used_memory();
            let _value = decode(vm, "cmsgpack.unpack", &input).unwrap();
            assert!(vm.lua.used_memory() - before <= input.len() * MAX_EXPANSION, "{element:?}");
        });
    }
}

#[test]
fn the_densest_replies_fit_their_reservation() {
    let sequence = |form, items: &[Item<'_>]| {
        Frame::Sequence(Box::new(Sequence::of(form, items.iter().copied().cycle().take(items.len() * 4097))))
    };
    let frames = [
        Frame::Array(vec![Frame::simple(""); 4097]),
        Frame::Set(vec![Frame::Map(Vec::new()); 4097]),
        sequence(Form::Pairs, &[Item::Decimal(b"1"), Item::Decimal(b"1")]),
        sequence(Form::Array, &[&[Item::Array(9)][..], &[Item::Decimal(b"1"); 9]].concat()),
        sequence(Form::Array, &[&[Item::Array(1); 9][..], &[Item::Null]].concat()),
    ];
    for (index, frame) in frames.iter().enumerate() {
        with_vm(|vm| {
            let before = vm.lua.used_memory();
            let _value = to_lua::convert(&vm.lua, frame, Resp3).unwrap();
            assert!(vm.lua.used_memory() - before <= to_lua::input_len(frame) * MAX_EXPANSION, "reply {index}");
        });
    }
}

#[test]
fn shared_and_cyclic_values_are_bounded() {
    with_vm(|vm| {
        let shared = "local s, t = ('x'):rep(2^20), {} for i = 1, 7000 do t[i] = s end";
        expect(vm, &format!("{shared} redis.pcall(unpack(t))"), "memory limit");
        expect(vm, &format!("{shared} return t"), "reply limit");
        expect(vm, "local t = {('x'):rep(2^16)} for i = 1, 99 do t = {t, t} end return t", "reply limit");
        expect(vm, "local t = {} t[1] = t return t", &("*1 ".repeat(MAX_DEPTH) + "-ERR reached lua stack limit"));
    });
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn deep_nesting_does_not_overflow_the_stack() {
    with_vm(|vm| {
        expect(vm, "local function f() redis.call('echo', 1) f() end f()", "stack overflow script: SHA");
        expect(vm, "local function f() string.gsub('a', 'a', f) end f()", "stack overflow");
        expect(vm, &format!("return {}", "{".repeat(100_000)), "Error compiling");
        expect(vm, &" ".repeat(MAX_SOURCE_LEN + 1), "longer than");
        for link in [".a", "()", "+a"] {
            let groups = MAX_SOURCE_LEN / 1010;
            let chain = (link.repeat(500) + ")").repeat(groups);
            expect(vm, &format!("return {}a{chain}", "(".repeat(groups)), "ERR");
        }
    });
}

#[test]
fn cache_drops_the_least_recently_used_script() {
    with_vm(|vm| {
        let sha = |number: usize| sha1(&number.to_le_bytes());
        for number in 0..=MAX_CACHED_SCRIPTS {
            vm.compile(sha(number), b"").unwrap();
            assert!(vm.cached(&sha(0)).is_some());
        }
        assert!(vm.last_use(&sha(1)) == 0 && (1..vm.last_use(&sha(0))).contains(&vm.last_use(&sha(2))));
    });
}
