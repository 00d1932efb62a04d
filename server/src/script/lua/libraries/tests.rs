//! The libraries against results recorded from Redis 7.0, and against hostile input.

use crate::script::lua::limits::{ScriptLimits, root_cause};
use crate::script::lua::{Abort, STACK_SIZE};
use mlua::{BString, Error, Function, Lua, Value};
use proptest::prelude::{any, proptest};
use proptest::{collection::vec, num, sample::select};
use std::sync::Arc;

const HELPERS: &str = "
    local function hex(text) return (text:gsub('.', function(it) return ('%02x'):format(it:byte()) end)) end
    local function list(...) return cjson.encode({...}) end
    local function recode(text) return cjson.encode(cjson.decode(text)) end
    local cycle = {} cycle[1] = cycle
";

fn vm() -> Lua {
    let lua = Lua::new();
    super::install(&lua).unwrap();
    lua
}

/// Evaluates expressions in one VM, resetting it before each, and compares their results or error texts.
fn check(cases: &'static [(&str, &str)]) {
    let run = move || {
        let lua = vm();
        for (expression, expected) in cases {
            super::reset(&lua);
            let actual = match lua.load(format!("{HELPERS} return {expression}")).eval() {
                Err(Error::CallbackError { cause, .. }) => cause.to_string().replace("runtime error: ", ""),
                result => result.expect(expression),
            };
            assert_eq!(actual, *expected, "{expression}");
        }
    };
    std::thread::Builder::new().stack_size(STACK_SIZE).spawn(run).unwrap().join().unwrap();
}

#[test]
fn json_encoding_matches_redis() {
    check(&[
        (
            "list(0.1, 1/3, 1e14 - 1, 1e14, 1e-5, 2^63)",
            "[0.1,0.33333333333333,99999999999999,1e+14,1e-05,9.2233720368548e+18]",
        ),
        (
            "list({}, {nil, true}, cjson.null, {[0] = 1}, {[2^40] = 1})",
            r#"[{},[null,true],null,{"0":1},{"1099511627776":1}]"#,
        ),
        (r#"cjson.encode('/"\\\n\0\127')"#, r#""\/\"\\\n\u0000\u007f""#),
        (r"hex(cjson.encode({['\255'] = '\254'}))", "7b22ff223a22fe227d"),
        ("list({[11] = 1})", "Cannot serialise table: excessively sparse array"),
        ("list({[true] = 1})", "Cannot serialise boolean: table key must be a number or string"),
        ("list(type)", "Cannot serialise function: type not supported"),
        ("list(1/0)", "Cannot serialise number: must not be NaN or Inf"),
        ("list(cycle)", "Cannot serialise, excessive nesting (1001)"),
        ("cjson.encode()", "bad argument #1 to 'encode' (expected 1 argument)"),
    ]);
}

#[test]
fn json_decoding_matches_redis() {
    check(&[
        (r#"recode(' [-0, 0x1p4, +1, 01, 1., {"": null}, []] ')"#, r#"[-0,16,1,1,1,{"":null},{}]"#),
        (r#"recode('"\\ud83d\\ude00\t\\/"')"#, r#""😀\t\/""#),
        (r#"hex(cjson.decode('"\255\\n"'))"#, "ff0a"),
        ("list(cjson.decode('1e999') == cjson.decode('Infinity'))", "[true]"),
        (r#"#recode(('{"a":'):rep(1000) .. 1 .. ('}'):rep(1000))"#, "6001"),
        ("recode(('['):rep(1e5))", "Found too many nested data structures (1001) at character 1001"),
        (r#"recode('"\\ud800"')"#, "Expected value but found invalid unicode escape code at character 2"),
        (r#"recode('"a')"#, "Expected value but found unexpected end of string at character 3"),
        ("recode('[1,]')", "Expected value but found T_ARR_END at character 4"),
        ("recode('[1 2]')", "Expected comma or array end but found T_NUMBER at character 4"),
        ("recode('{1:2}')", "Expected object key string but found T_NUMBER at character 2"),
        (r#"recode('{"a"}')"#, "Expected colon but found T_OBJ_END at character 5"),
        ("recode('1e')", "Expected the end but found invalid token at character 2"),
        ("recode('')", "Expected value but found T_END at character 1"),
        ("recode(false)", "bad argument #1 to 'decode' (string expected, got boolean)"),
    ]);
}

#[test]
fn json_configuration_matches_redis() {
    check(&[
        ("list(cjson.encode_sparse_array(true), {[11] = 1})", r#"[true,{"11":1}]"#),
        ("list(cjson.encode_sparse_array())", "[false,2,10]"),
        ("list(cjson.encode_number_precision(3), 1234, 1/3)", "[3,1.23e+03,0.333]"),
        ("list(cjson.new().encode_number_precision(3), 1234)", "[3,1234]"),
        ("list(cjson.encode_invalid_numbers('on'), -1/0)", "[true,-inf]"),
        ("list(cjson.encode_invalid_numbers('null'), 0/0)", r#"["null",null]"#),
        ("list(cjson.encode_max_depth(1), {})", "Cannot serialise, excessive nesting (2)"),
        (
            "cjson.decode_invalid_numbers(false) or recode('01')",
            "Expected value but found invalid number at character 1",
        ),
    ]);
}

#[test]
fn msgpack_matches_redis() {
    check(&[
        ("hex(cmsgpack.pack(1, -33, 256, 0.5, 0.1, 2^63))", "01d0dfcd0100ca3f000000cb3fb999999999999aca5f000000"),
        (r"hex(cmsgpack.pack('\255', {}, {nil, true}, nil, type))", "a1ff908102c3c0c0"),
        ("hex(cmsgpack.pack(cycle))", "91919191919191919191919191919191c0"),
        (r"list(cmsgpack.unpack('\147\1\192\222\0\1\161a\194\7'))", r#"[[1,null,{"a":false}],7]"#),
        (r"list(cmsgpack.unpack('\207' .. ('\255'):rep(8)))", "[-1]"),
        (r"list(cmsgpack.unpack('\255\208\128\209\128\0\210\128\0\0\0'))", "[-1,-128,-32768,-2147483648]"),
        (r"list(cmsgpack.unpack('\204\128\205\128\0\206\128\0\0\0\202\63\0\0\0'))", "[128,32768,2147483648,0.5]"),
        (r"list(cmsgpack.unpack('\217\1a\218\0\1b\219\0\0\0\1c'))", r#"["a","b","c"]"#),
        (r"list(cmsgpack.unpack('\220\0\1\195\221\0\0\0\1\2\223\0\0\0\1\161a\3'))", r#"[[true],[2],{"a":3}]"#),
        (r"list(cmsgpack.unpack_one('\7\8', 1))", "[-1,8]"),
        (r"list(cmsgpack.unpack_limit('\7\8\9', 2))", "[2,7,8]"),
        ("cmsgpack.unpack_one('a', 2)", "Start offset 2 greater than input length 1."),
        (r"cmsgpack.unpack('\221\255\255\255\255')", "Missing bytes in input."),
        (r"cmsgpack.unpack('\219\255\255\255\255')", "Missing bytes in input."),
        (r"cmsgpack.unpack('\212\0\0')", "Bad data format in input."),
        (r"cmsgpack.unpack('\129\192\1')", "table index is nil"),
    ]);
}

#[test]
fn msgpack_binaries_are_strings() {
    check(&[(r"list(cmsgpack.unpack('\196\1a\197\0\1b\198\0\0\0\1c'))", r#"["a","b","c"]"#)]);
}

#[test]
fn bit_matches_redis() {
    check(&[
        ("list(bit.tobit(2^32 - 1), bit.tobit(2.5), bit.bnot('0x10'), bit.bswap(128))", "[-1,2,-17,-2147483648]"),
        ("list(bit.band(7, 6, 3), bit.bor(1, 2, 5), bit.bxor(1, 3))", "[2,7,2]"),
        (
            "list(bit.lshift(1, 33), bit.rshift(-1, 28), bit.arshift(-8, 1), bit.rol(-2, 1), bit.ror(2, 1))",
            "[2,15,-4,-3,1]",
        ),
        ("list(bit.tohex(255), bit.tohex(255, -3), bit.tohex(1, 0))", r#"["000000ff","0FF",""]"#),
        ("bit.band()", "bad argument #1 to 'band' (number expected, got no value)"),
    ]);
}

#[test]
fn struct_matches_redis() {
    check(&[
        ("hex(struct.pack('>hI3<fxsc2', -2, 1, 0.5, 'a', 'bcd'))", "fffe0000010000003f0061006263"),
        ("hex(struct.pack('!4bd', 257, 1))", "01000000000000000000f03f"),
        (r"list(struct.unpack('>hBc0s', '.\255\254\2abc\0', 2))", r#"[-2,"ab","c",9]"#),
        ("struct.size('!bl')", "16"),
        ("struct.size('c2147483648')", "integral size overflow"),
        ("struct.size('!3')", "alignment 3 is not a power of 2"),
        ("struct.pack('i33', 1)", "integral size 33 is larger than limit of 32"),
        ("struct.pack('c2147483647', '')", "bad argument #3 to 'pack' (string too short)"),
        (r"struct.unpack('bc0', '\255')", "bad argument #2 to 'unpack' (data string too short)"),
        ("struct.unpack('s', 'a')", "unfinished string in data"),
    ]);
}

#[test]
fn marked_arrays_stay_arrays() {
    check(&[("cjson.decode_array_with_array_mt(true) and recode('[[],{}]')", "[[],{}]")]);
}

#[test]
fn nesting_and_results_are_bounded() {
    check(&[
        ("list(cjson.encode_max_depth(1e9), cycle)", "Cannot serialise, excessive nesting (1001)"),
        (
            "cjson.decode_max_depth(1e9) and recode(('['):rep(1e5))",
            "Found too many nested data structures (1001) at character 1001",
        ),
        (r"cmsgpack.unpack(('\129'):rep(1e5))", "stack overflow (more than 1000 nested arrays and maps)"),
        ("tostring(pcall(cmsgpack.unpack, ('a'):rep(8001)))", "false"),
        ("struct.unpack(('i0'):rep(8001), '')", "stack overflow (too many results)"),
    ]);
}

#[test]
fn exponential_output_exceeds_the_memory_limit() {
    let lua = vm();
    let source = "local it = {('a'):rep(1e6)} for i = 2, 9 do it[i] = it end cmsgpack.pack(it)";
    let abort = ScriptLimits::install(&lua).enforce(&lua, || lua.load(source).exec()).unwrap_err();
    assert!(matches!(&abort, Abort::Rejected(reason) if reason.contains("memory limit")), "{abort:?}");
}

#[test]
fn memory_errors_pass_through_deserializers() {
    for source in
        ["cjson.decode, cjson.encode({('a'):rep(1e6)})", r"cmsgpack.unpack, cmsgpack.pack({('\255'):rep(1e6)})"]
    {
        let lua = vm();
        let (function, input): (Function, Value) = lua.load(source).eval().unwrap();
        lua.gc_collect().unwrap();
        lua.set_memory_limit(lua.used_memory() + 500_000).unwrap();
        let error = function.call::<()>(input).unwrap_err();
        assert!(matches!(root_cause(&error), Error::MemoryError(_)), "{source}: {error}");
    }
}

#[test]
fn functions_notice_cancellation() {
    for name in ["cjson.encode", "cjson.decode", "cmsgpack.pack", "cmsgpack.unpack", "struct.size", "bit.bor"] {
        let lua = vm();
        let function: Function = lua.load(name).eval().unwrap();
        let limits = ScriptLimits::install(&lua);
        lua.remove_interrupt();
        limits.set_cancel_flag(Arc::new(true.into()));
        let abort = limits.enforce(&lua, || function.call("1")).unwrap_err();
        assert!(matches!(&abort, Abort::Rejected(reason) if reason.contains("time limit")), "{name}: {abort:?}");
    }
}

proptest! {
    #[test]
    fn values_round_trip(text: Vec<u8>, integer: i32, number in num::f64::NORMAL | num::f64::SUBNORMAL) {
        let source = "
            local text, integer, number = ...
            for encode, decode in {[cjson.encode] = cjson.decode, [cmsgpack.pack] = cmsgpack.unpack} do
                local copy = decode(encode({[text] = {text, integer}}))[text]
                assert(copy[1] == text and copy[2] == integer)
            end
            assert(cjson.encode(number) == ('%.14g'):format(number))
            assert(cjson.decode(('%.17g'):format(number)) == number)
            assert(cmsgpack.unpack(cmsgpack.pack(number)) == number)
            local a, b, c = struct.unpack('!>Hc0i5<d', struct.pack('!>Hc0i5<d', #text, text, integer, number))
            assert(a == text and b == integer and c == number)";
        vm().load(source).call::<()>((BString::from(text), integer, number)).unwrap();
    }

    #[test]
    fn garbage_gives_only_ordinary_errors(
        bytes in vec(any::<u8>(), 0..64),
        json in vec(select(br#"[]{}"",:\ud80x.e-"#.as_slice()), 0..16),
        format in "([bHlfdsx<>]|[iIc!][0-9]{0,2}){0,6}",
        number in num::f64::ANY,
    ) {
        let lua = vm();
        for call in [
            "cjson.decode(json)",
            "cmsgpack.unpack(bytes)",
            "cmsgpack.unpack_limit(bytes, number, number)",
            "struct.unpack(format, bytes)",
            "struct.pack(format, number, number, number, bytes)",
            "bit.tohex(number, number)",
        ] {
            let arguments = (BString::from(&*bytes), BString::from(&*json), &*format, number);
            let source = format!("local bytes, json, format, number = ... {call}");
            if let Err(error) = lua.load(source).call::<()>(arguments) {
                assert!(matches!(root_cause(&error), Error::RuntimeError(_)), "{call}: {error}");
            }
        }
    }
}
