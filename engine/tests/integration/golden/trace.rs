//! Checks that each released version of the commands still gives the results in its golden trace.

mod execution;
mod recording;

use execution::{Execution, History};
use skink_engine::command::database::MAX_EXAMINED_KEYS;
use skink_engine::command::{ClusterVersion, MAX_EFFECTS};
use std::fmt::Debug;
use std::fs;

#[test]
fn version_6_reproduces_its_trace() {
    replay(ClusterVersion::V6);
    // Reaching these limits takes a million keys.
    assert_eq!([MAX_EFFECTS, MAX_EXAMINED_KEYS], [1 << 20; 2]);
}

fn replay(version: ClusterVersion) {
    let path = crate::golden::fixtures(&format!("traces/{version}.zst"));
    if !path.exists() && std::env::var_os("SKINK_REGENERATE_GOLDEN").is_some_and(|value| value == "1") {
        let encoded = postcard::to_stdvec(&recording::record(version)).unwrap();
        fs::write(&path, zstd::encode_all(&encoded[..], 19).unwrap()).unwrap();
    }
    let file = fs::File::open(path).expect("record the trace of a new version with SKINK_REGENERATE_GOLDEN=1");
    let histories: Vec<History> =
        postcard::from_bytes(&zstd::decode_all(file).unwrap()).expect("released commands keep their encoding");
    for History { name, first_revision, steps, observations } in histories {
        let mut execution = Execution::new(version, first_revision);
        for (index, (step, expected)) in steps.iter().zip(observations).enumerate() {
            let (reply, found) = execution.execute(step);
            assert!(
                found == expected,
                "version {version} has changed at step {index} of {name:?}\n command: {}\n   reply: {}\n   \
                 found: {found:?}\nexpected: {expected:?}",
                abbreviate(&step.command),
                abbreviate(&reply),
            );
        }
    }
}

fn abbreviate(value: &impl Debug) -> String {
    format!("{value:?}").chars().take(2000).collect()
}
