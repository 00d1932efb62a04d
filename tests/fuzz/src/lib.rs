//! The fuzz targets. No input may make any of them panic.

mod disk;
mod ordering;
mod payload;
mod protocol;
mod script;
mod statement;
mod transport;

use skink_engine::testing::fuzzing;

/// A fuzz target and its seed corpus.
pub struct Target {
    /// The name given to `cargo fuzz run`.
    pub name: &'static str,
    /// Runs the target on one input.
    pub run: fn(&[u8]),
    /// Returns initial inputs that reach deep into the code.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets.
pub static TARGETS: [Target; 15] = [
    Target { name: "resp_request", run: protocol::resp_request, seeds: protocol::request_seeds },
    Target { name: "rdb", run: fuzzing::rdb, seeds: fuzzing::rdb_seeds },
    Target { name: "redis_command", run: protocol::redis_command, seeds: protocol::command_seeds },
    Target { name: "statement", run: statement::statement, seeds: statement::seeds },
    Target { name: "payload", run: payload::payload, seeds: payload::seeds },
    Target { name: "page", run: disk::page, seeds: disk::page_seeds },
    Target { name: "segment", run: disk::segment, seeds: disk::segment_seeds },
    Target { name: "image", run: disk::image, seeds: disk::image_seeds },
    Target { name: "frame_head", run: disk::frame_head, seeds: disk::frame_head_seeds },
    Target { name: "transport_frames", run: transport::frames, seeds: transport::frame_seeds },
    Target { name: "transport_handshake", run: transport::handshake, seeds: transport::handshake_seeds },
    Target { name: "log", run: disk::log, seeds: disk::log_seeds },
    Target { name: "wal_index", run: disk::wal_index, seeds: disk::wal_index_seeds },
    Target { name: "ordering", run: ordering::ordering, seeds: ordering::seeds },
    Target { name: "script", run: script::script, seeds: script::seeds },
];

/// Runs the target with this name.
///
/// # Panics
/// Panics if the target does not exist or finds a bug.
pub fn run(name: &str, data: &[u8]) {
    match TARGETS.iter().find(|target| target.name == name) {
        Some(target) => (target.run)(data),
        None => panic!("there is no target {name}"),
    }
}
