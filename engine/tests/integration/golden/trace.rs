//! Checks that each released version of the commands still gives the results in its golden trace.

mod execution;
mod recording;

use execution::{Execution, History};
use skink_engine::command::family::database::MAX_EXAMINED_KEYS;
use skink_engine::command::{ClusterVersion, Command, MAX_DRAFT_MEMORY, MAX_EFFECTS, max_entry_len, max_member_len};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;

/// All keyspace events of versions 7 and 8.
const EVENTS: &str = "copy_to del expire expired move_from move_to new persist rename_from rename_to \
    append incrby incrbyfloat pfadd set setbit setrange hdel hincrby hincrbyfloat hset \
    linsert lpop lpush lrem lset ltrim rpop rpush sortstore sadd sdiffstore sinterstore spop srem sunionstore \
    geosearchstore zadd zdiffstore zincr zinterstore zpopmax zpopmin zrangestore zrem zremrangebylex zremrangebyrank \
    zremrangebyscore zunionstore xadd xdel xgroup-create xgroup-createconsumer xgroup-delconsumer xgroup-destroy \
    xgroup-setid xsetid xtrim";

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn version_7_reproduces_its_trace() {
    assert_eq!(replay(ClusterVersion::V7), EVENTS.split(' ').map(String::from).collect());
    // Reaching these limits takes too long.
    assert_eq!([MAX_EFFECTS, MAX_EXAMINED_KEYS, MAX_DRAFT_MEMORY], [1 << 20, 1 << 20, 512 << 20]);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn version_8_reproduces_its_trace() {
    assert_eq!(replay(ClusterVersion::V8), EVENTS.split(' ').map(String::from).collect());
    // The trace has a lower value limit.
    assert_eq!([16, 24, 128].map(|mb| max_member_len(mb << 20) >> 20), [16, 16, 32]);
    assert_eq!([16, 24, 128].map(|mb| max_entry_len(mb << 20) >> 20), [32, 32, 128]);
}

/// Returns the samples of the encoding test, which has one for every variant of a version's commands.
fn samples(version: ClusterVersion) -> Vec<Command> {
    let decode = |line: &str| {
        let bytes: Vec<u8> = line.split(' ').map(|word| u8::from_str_radix(&word[..2], 16).unwrap()).collect();
        postcard::from_bytes(&bytes).unwrap()
    };
    fs::read_to_string(crate::golden::fixtures(&format!("commands/{version}.txt")))
        .unwrap()
        .lines()
        .map(decode)
        .collect()
}

/// Checks a trace, and that it has every command of its version. Returns the names of its keyspace events.
fn replay(version: ClusterVersion) -> BTreeSet<String> {
    let path = crate::golden::fixtures(&format!("traces/{version}.zst"));
    if !path.exists() && std::env::var_os("SKINK_REGENERATE_GOLDEN").is_some_and(|value| value == "1") {
        let encoded = postcard::to_stdvec(&recording::record(version)).unwrap();
        fs::write(&path, zstd::encode_all(&encoded[..], 19).unwrap()).unwrap();
    }
    let file = fs::File::open(path).expect("record the trace of a new version with SKINK_REGENERATE_GOLDEN=1");
    let histories: Vec<History> =
        postcard::from_bytes(&zstd::decode_all(file).unwrap()).expect("released commands keep their encoding");
    for sample in samples(version) {
        let mut steps = histories.iter().flat_map(|history| &history.steps);
        assert!(steps.any(|step| step.command == sample), "the trace of version {version} lacks {sample:?}");
    }
    let mut events = BTreeSet::new();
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
        events.append(&mut execution.events);
    }
    events
}

fn abbreviate(value: &impl Debug) -> String {
    format!("{value:?}").chars().take(2000).collect()
}
