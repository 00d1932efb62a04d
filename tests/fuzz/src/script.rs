//! Lua scripts: arbitrary source, and arbitrary data through the libraries and the conversions, on both the
//! direct and the safe path.

use bytes::{Bytes, BytesMut};
use skink_server::redis::RequestError;
use skink_server::resp::{Arguments, Frame, ProtocolVersion, ReplyWriter};
use skink_server::script::lua::{Abort, Host, STACK_SIZE, Vm, sha1};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// Decodes `ARGV[1]` in every way, and passes each result to every encoder, to a command and to the client.
const CONVERSIONS: &str = "
    local data, results, has_table_key = ARGV[1], {}, false
    local function inspect(value)
        for key, field in pairs(type(value) == 'table' and value or {}) do
            has_table_key = has_table_key or type(key) == 'table'
            inspect(field)
        end
    end
    redis.setresp(2 + #data % 2)
    local format, rest = data:match('([^|]*)|?(.*)')
    local function pack(...) return struct.pack(format, ...) end
    local function unpack_struct() return struct.unpack(format, rest) end
    for _, decode in ipairs({cjson.decode, cmsgpack.unpack, unpack_struct, tonumber, redis.pcall}) do
        local _, first, second = pcall(decode, data)
        table.insert(results, {first, second})
        for _, encode in ipairs({cjson.encode, cmsgpack.pack, pack, bit.tohex, bit.rol, redis.call}) do
            table.insert(results, {{pcall(encode, first)}, {pcall(encode, first, second)}})
        end
    end
    inspect(results)
    return {has_table_key, results}";

/// The start of a reply of [`CONVERSIONS`] in which a table is a key. Its address can decide which error is first.
const HAS_TABLE_KEY: &[u8] = b"*2\r\n:1\r\n";

/// Derives each reply from the bytes of the command's name.
struct FuzzHost;

impl Host for FuzzHost {
    fn call(&mut self, arguments: Arguments) -> Result<Frame, Abort> {
        Ok(frame(&mut arguments[0].iter().copied().take(64)))
    }

    fn is_allowed(&self, arguments: Arguments) -> Result<bool, RequestError> {
        Ok(arguments.len() > 1)
    }
}

fn frame(bytes: &mut impl Iterator<Item = u8>) -> Frame {
    let byte = bytes.next().unwrap_or(0);
    let len = usize::from(byte / 12 % 4);
    match byte % 12 {
        0 => Frame::Null,
        1 => Frame::NullArray,
        2 => Frame::Boolean(len > 1),
        3 => Frame::Integer([i64::MIN, -1, 0, i64::MAX][len]),
        4 => Frame::Double([f64::NAN, f64::NEG_INFINITY, -0.0, 1e-300][len]),
        5 => Frame::simple(bytes.take(len).map(char::from).collect::<String>()),
        6 => Frame::error(bytes.take(len).map(char::from).collect::<String>()),
        7 => Frame::Bulk(bytes.take(len).collect()),
        8 => Frame::Array((0..len).map(|_| frame(bytes)).collect()),
        9 => Frame::Set((0..len).map(|_| frame(bytes)).collect()),
        10 => Frame::Map((0..len).map(|_| (frame(bytes), frame(bytes))).collect()),
        _ => Frame::PairMap((0..len).map(|_| (frame(bytes), frame(bytes))).collect()),
    }
}

/// Runs the input as data and as source. Each run must end with exactly one reply, or with an abort.
pub(crate) fn script(data: &[u8]) {
    let (data, cancel_flag) = (Bytes::copy_from_slice(data), Arc::new(AtomicBool::new(false)));
    let (flag, (running, finished)) = (cancel_flag.clone(), mpsc::channel::<()>());
    let thread = std::thread::Builder::new().stack_size(STACK_SIZE).spawn(move || {
        let mut vm = Vm::new().expect("the VM starts");
        let mut safe_vm = Vm::without_direct_path().expect("the VM starts");
        vm.set_cancel_flag(flag.clone());
        safe_vm.set_cancel_flag(flag);
        match [&mut vm, &mut safe_vm].map(|vm| run(vm, CONVERSIONS.as_bytes(), &data)) {
            [Ok(direct), Ok(safe)] => {
                assert!(direct.starts_with(HAS_TABLE_KEY) || sorted(direct) == sorted(safe), "the paths differ");
            }
            // A panic in a library ends up as an abort that names no limit.
            results => results.into_iter().filter_map(Result::err).for_each(|abort| {
                let (Abort::Rejected(text) | Abort::Unavailable(text)) = abort;
                assert!(text.contains("limit"), "{text}");
            }),
        }
        // Arbitrary source can read the clock, addresses and the heap's size, so its replies are not compared.
        let _ = run(&mut vm, &data, &data);
        drop(running);
    });
    let _ = finished.recv_timeout(Duration::from_millis(100));
    cancel_flag.store(true, Ordering::Relaxed);
    thread.expect("the thread starts").join().expect("the VM does not panic");
}

/// Hides the order of a table's entries, which can depend on when the collector has run.
fn sorted(mut replies: BytesMut) -> BytesMut {
    replies.sort_unstable();
    replies
}

/// Returns the replies in both versions of the protocol.
fn run(vm: &mut Vm, source: &[u8], data: &Bytes) -> Result<BytesMut, Abort> {
    let script = vm.compile(sha1(source), source).map_err(|error| Abort::Rejected(error.to_string()))?;
    let mut out = BytesMut::new();
    for version in [ProtocolVersion::Resp2, ProtocolVersion::Resp3] {
        let (start, data) = (out.len(), std::slice::from_ref(data));
        vm.run(&script, data, data, &mut FuzzHost, &mut ReplyWriter::new(&mut out, version))?;
        assert_eq!(skip_reply(&out[start..]), Some(&[][..]), "a script writes exactly one reply");
    }
    Ok(out)
}

/// Returns what follows the first reply, or `None` if it is malformed.
fn skip_reply(input: &[u8]) -> Option<&[u8]> {
    let (line, rest) = input.split_at(input.iter().position(|byte| b"\r\n".contains(byte))?);
    let ((sigil, text), rest) = (line.split_first()?, rest.strip_prefix(b"\r\n")?);
    match (sigil, String::from_utf8_lossy(text).parse::<usize>()) {
        (b'$' | b'=', Ok(len)) => rest.get(len..)?.strip_prefix(b"\r\n"),
        (b'*' | b'~', Ok(len)) => (0..len).try_fold(rest, |rest, _| skip_reply(rest)),
        (b'%', Ok(len)) => (0..len).try_fold(rest, |rest, _| skip_reply(skip_reply(rest)?)),
        _ => b"$*+-:_#,(".contains(sigil).then_some(rest),
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 9] = [
        b"#!lua flags=no-writes\nredis.setresp(3) return {redis.call(',.-abcdefgh', 0.5), redis.pcall(KEYS[1])}",
        b"local t = {} for i = 1, 20 do t[i] = ('%5d'):format(i):gsub('%s+(.)', '%1') end table.sort(t) return t",
        b"local t = {1} t[2] = {map = {[t] = 2}} return {xpcall(coroutine.wrap(cjson.encode), error, t)}",
        b"local t = {} t[1] = t return {cmsgpack.pack(t), t, unpack(ARGV, -2, 3)}",
        br#"[{"map":{"a":[1.5,null,true]}},{"set":{"\u00e9":1}},{"ok":"a\r\n"},{"err":"b"},{"double":-1e308}]"#,
        br#"[{"big_number":"12"},{"verbatim_string":{"format":"txt","string":"a"}}]"#,
        b"\x94\x81\xa3map\x81\x01\xc3\xcb\x7f\xf0\0\0\0\0\0\0\xdc\0\x01\xc0\xd9\x01a\xd1\xff\0",
        b">!4bi3Bc0s<d|\x01\0\0\0\0\x02\x01abc\0 0123456789abcdef",
        b"-2147483648.5",
    ];
    seeds.map(<[u8]>::to_vec).into()
}
