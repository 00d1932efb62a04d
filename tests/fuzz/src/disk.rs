//! Fuzz targets for the on-disk formats. The logic lives in the engine, where the decoders are private.

use skink_engine::testing::fuzzing;
use std::path::Path;

/// Fuzzes header pages and manifests.
pub fn page(data: &[u8]) {
    fuzzing::page(data);
    fuzzing::manifest(data);
}

/// Fuzzes segment files and their records.
pub fn segment(data: &[u8]) {
    fuzzing::segment(data);
}

/// Fuzzes index images.
pub fn image(data: &[u8]) {
    fuzzing::image(data);
}

/// Fuzzes WAL frame headers.
pub fn frame_head(data: &[u8]) {
    fuzzing::frame_head(data);
}

/// Fuzzes the WAL.
pub fn log(data: &[u8]) {
    fuzzing::log(data);
}

/// Fuzzes the sidecar indexes of WAL files.
pub fn wal_index(data: &[u8]) {
    fuzzing::wal_index(data);
}

/// Returns the contents, from offset `from`, of the engine's golden files whose paths end with `ending`.
fn golden(ending: &str, from: usize) -> Vec<Vec<u8>> {
    let mut folders = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("../../engine/tests/golden")];
    let mut found = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path);
            } else if path.to_string_lossy().ends_with(ending)
                && let Ok(bytes) = std::fs::read(&path)
            {
                found.extend(bytes.get(from..).filter(|bytes| !bytes.is_empty()).map(<[u8]>::to_vec));
            }
        }
    }
    found.sort();
    found
}

/// Length of the header before a page's body, in bytes.
const PAGE_HEAD: usize = 16;

/// Returns seeds for [`page`]: page bodies and whole files.
pub fn page_seeds() -> Vec<Vec<u8>> {
    [golden("FORMAT", 0), golden("FORMAT", PAGE_HEAD), golden("MANIFEST", PAGE_HEAD)].concat()
}

/// Returns seeds for [`segment`]: records.
pub fn segment_seeds() -> Vec<Vec<u8>> {
    golden(".seg", 4096)
}

/// Returns seeds for [`image`].
pub fn image_seeds() -> Vec<Vec<u8>> {
    golden(".idx", 0)
}

/// Returns seeds for [`frame_head`].
pub fn frame_head_seeds() -> Vec<Vec<u8>> {
    golden(".log", 4096).into_iter().map(|bytes| bytes.get(..40).unwrap_or_default().to_vec()).collect()
}

/// Returns seeds for [`log`]: inputs from which the target builds frames.
pub fn log_seeds() -> Vec<Vec<u8>> {
    vec![
        b"\x44\x05\x00seals\x42\x03\x00abc\x01\x02\x00de\x46\x00\x00".to_vec(),
        b"\x40\x03\x00abc\x05\x02\x00de\x46\x00\x00\x41\x01\x02x\x47\x00\x00".to_vec(),
        b"\x46\x00\x00\x40\x03\x00abc\x05\x03\x00def\x44\x04\x10tail".to_vec(),
    ]
}

/// Returns seeds for [`wal_index`]: the start and end offsets of a write, followed by its frames.
pub fn wal_index_seeds() -> Vec<Vec<u8>> {
    let ends = [4096_u64.to_le_bytes(), (64_u64 << 10).to_le_bytes()].concat();
    golden(".log", 4096).into_iter().map(|frames| [&ends[..], &frames].concat()).collect()
}
