//! Fuzz targets for incremental RESP request decoding and for command parsing.

use bytes::{Bytes, BytesMut};
use skink_engine::command::Context;
use skink_engine::position::Instance;
use skink_engine::testing::state::MapState;
use skink_server::redis::{Request, parse};
use skink_server::resp::{Arguments, ProtocolError, ProtocolVersion, ReplyWriter, RequestDecoder, RequestLimits};

const LIMITS: RequestLimits = RequestLimits { max_arguments: 64, max_bulk_len: 4096, max_request_len: 16_384 };
const MAX_VALUE_LEN: usize = 64 << 10;

fn decode<'d>(pieces: impl Iterator<Item = &'d [u8]>) -> (Vec<Arguments>, Option<ProtocolError>) {
    let (mut decoder, mut buffer, mut requests) = (RequestDecoder::new(LIMITS), BytesMut::new(), Vec::new());
    for piece in pieces {
        buffer.extend_from_slice(piece);
        loop {
            match decoder.decode(&mut buffer) {
                Ok(Some(arguments)) => requests.push(arguments),
                Ok(None) => break,
                Err(error) => return (requests, Some(error)),
            }
        }
    }
    (requests, None)
}

/// Checks that the input decodes to the same requests whole and in chunks. The first byte is the chunk size.
pub fn resp_request(data: &[u8]) {
    let Some((&step, bytes)) = data.split_first() else { return };
    let whole = decode(std::iter::once(bytes));
    let pieces = decode(bytes.chunks(usize::from(step).max(1)));
    assert_eq!(whole, pieces);
}

/// Returns seeds for [`resp_request`].
pub fn request_seeds() -> Vec<Vec<u8>> {
    let texts: [&[u8]; 4] = [
        b"\x01*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nvalue\r\n*1\r\n$4\r\nPING\r\n",
        b"\x07PING\r\nset k 'v w' \"\\x41\\n\"\r\n\r\n",
        b"\x03*0\r\n*-1\r\n*2\r\n$3\r\nGET\r\n$0\r\n\r\n",
        b"\xff*64\r\n$4096\r\n",
    ];
    texts.iter().map(|text| text.to_vec()).collect()
}

/// Parses newline-separated arguments. If they form a command, executes it and encodes the reply.
pub fn redis_command(data: &[u8]) {
    let arguments: Arguments = data.split(|&byte| byte == b'\n').map(Bytes::copy_from_slice).collect();
    let Ok(Request::Execute { command, shape }) = parse(arguments) else { return };
    let mut state = MapState::new();
    for _ in 0..2 {
        let revision = Instance::ZERO.next().revision(0);
        let context = Context { revision, now_ms: 1_700_000_000_000, max_value_len: MAX_VALUE_LEN };
        let reply = state.execute(&command, context);
        for version in [ProtocolVersion::Resp2, ProtocolVersion::Resp3] {
            let mut out = BytesMut::new();
            shape.present(reply.clone()).write(&mut ReplyWriter::new(&mut out, version));
            assert!(out.ends_with(b"\r\n"));
        }
    }
}

/// Returns seeds for [`redis_command`].
pub fn command_seeds() -> Vec<Vec<u8>> {
    let lines = [
        "SET k v EX 10 NX GET",
        "MSET a 1 b 2",
        "INCRBY k -5",
        "SETRANGE k 100 part",
        "GETRANGE k 0 -1",
        "INCRBYFLOAT k -1.5e3",
        "LCS a b IDX MINMATCHLEN 2 WITHMATCHLEN",
        "BITPOS k 1 2 -1 BIT",
        "BITFIELD k GET u8 #1 OVERFLOW SAT INCRBY i64 7 -3",
        "BITOP XOR k a b",
        "EXPIRE k 10 GT",
        "SCAN 0 MATCH k* COUNT 10 TYPE string",
        "KEYS [a-z]*",
        "GETEX k PERSIST",
        "COPY k l DB 1 REPLACE",
        "MOVE k 1",
        "DELEX k IFNE v",
        "MEMORY USAGE k SAMPLES 5",
        "HELLO 3 AUTH default x SETNAME c",
        "CREATE k v PX 5",
        "UPDATE k v IFREVISION 7",
        "DELETE k IFVALUE v",
        "COMMAND DOCS get",
        "CLIENT SETINFO lib-name x",
        "WAIT 0 100",
        "STATEMENT ROWS READ",
    ];
    lines.iter().map(|line| line.replace(' ', "\n").into_bytes()).collect()
}
