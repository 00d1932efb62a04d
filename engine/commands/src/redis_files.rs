//! Recognizes the RDB and AOF files of Redis and Valkey, which Skink cannot use as its own, and says what to do.

use std::path::Path;

/// For a user who brings such a file.
pub const IMPORT_ADVICE: &str = "Skink does not run on RDB or AOF files: start a server on an empty directory, and load \
    an RDB file with `skink import dump.rdb`. For AOF, start a temporary Redis on it, for example with `redis-server \
    --port 6390 --dir DIR --appendonly yes`, and run `skink import --from redis://127.0.0.1:6390`. Load a file of plain \
    RESP commands with `redis-cli --pipe`";

/// For a user who asks for such a file.
pub const EXPORT_ADVICE: &str = "Skink has no AOF files, and does not act as a master for Redis: write an \
    uncompressed RDB file with `skink export dump.rdb`, copy with `skink export --to URL`, or use `skink backup`";

/// Returns whether a file or folder is named as Redis names its data, perhaps with the suffix of `gzip`.
pub fn has_redis_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    [".rdb", ".aof", ".aof.manifest", "appendonlydir"].iter().any(|end| name.trim_end_matches(".gz").ends_with(end))
}

/// Returns whether these first bytes are the header of an RDB file, or the start of a RESP command.
pub fn has_redis_start(bytes: &[u8]) -> bool {
    let follows = |magic: &str| bytes.strip_prefix(magic.as_bytes()).and_then(<[u8]>::first);
    ["REDIS0", "VALKEY0", "#TS:", "*"].into_iter().filter_map(follows).any(u8::is_ascii_digit)
}
