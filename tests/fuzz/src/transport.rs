//! Fuzz targets for the peer transport's input before authentication.

use skink_engine::version::ClusterVersion;
use skink_replication::transport::fuzzing;
use skink_replication::types::wire::WireVersions;

fn versions() -> WireVersions {
    WireVersions::between(ClusterVersion::OLDEST, ClusterVersion::NEWEST)
}

/// Checks that frames decode the same way however the stream is chunked.
pub fn frames(data: &[u8]) {
    fuzzing::frames(data);
}

/// Returns seeds for [`frames`].
pub fn frame_seeds() -> Vec<Vec<u8>> {
    let frames: Vec<u8> =
        fuzzing::conversation(versions()).iter().flat_map(|message| fuzzing::frame(message)).collect();
    let empty = [fuzzing::frame(b""), fuzzing::frame(b"body"), fuzzing::frame(b"")].concat();
    let start = |step: u8, bytes: &[u8]| [&[step], bytes].concat();
    vec![start(1, &empty), start(7, &frames), start(200, &fuzzing::frame(&[5; 4096])), start(3, &[0; 20])]
}

/// Fuzzes both sides of the handshake.
pub fn handshake(data: &[u8]) {
    fuzzing::handshake(data);
}

/// Returns seeds for [`handshake`].
pub fn handshake_seeds() -> Vec<Vec<u8>> {
    let [hello, welcome] = fuzzing::conversation(versions());
    vec![hello, welcome, fuzzing::refusal("no")]
}
