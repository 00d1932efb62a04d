//! Checks that commands still give the results in the golden trace of each cluster version. `just golden` records that
//! of the version that is not released yet again.

mod execution;
mod recording;

use execution::{Execution, History};
use skink_engine::command::family::database::MAX_EXAMINED_KEYS;
use skink_engine::command::{Command, MAX_DRAFT_MEMORY, MAX_EFFECTS, max_entry_len, max_member_len};
use skink_engine::testing::{plan, regenerates_golden_files};
use skink_engine::version::ClusterVersion;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;

/// All keyspace events of version 9.
const EVENTS: &str = "copy_to del expire expired move_from move_to new persist rename_from rename_to restore \
    append incrby incrbyfloat pfadd set setbit setrange hdel hexpire hexpired hincrby hincrbyfloat hpersist hset \
    linsert lpop lpush lrem lset ltrim rpop rpush sortstore sadd sdiffstore sinterstore spop srem sunionstore \
    geosearchstore zadd zdiffstore zincr zinterstore zpopmax zpopmin zrangestore zrem zremrangebylex zremrangebyrank \
    zremrangebyscore zunionstore xadd xdel xgroup-create xgroup-createconsumer xgroup-delconsumer xgroup-destroy \
    xgroup-setid xsetid xtrim";

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn commands_reproduce_the_trace_of_version_9() {
    replay(ClusterVersion::V9, "trace.zst");
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn commands_reproduce_the_trace_of_version_10() {
    replay(ClusterVersion::V10, "trace-10.zst");
}

#[test]
fn limits_that_no_trace_reaches_are_unchanged() {
    // Reaching these limits takes too long.
    assert_eq!([MAX_EFFECTS, MAX_EXAMINED_KEYS, MAX_DRAFT_MEMORY], [1 << 20, 1 << 20, 512 << 20]);
    // The trace has a lower value limit.
    assert_eq!([16, 24, 128].map(|mb| max_member_len(mb << 20) >> 20), [16, 16, 32]);
    assert_eq!([16, 24, 128].map(|mb| max_entry_len(mb << 20) >> 20), [32, 32, 128]);
}

/// Returns the samples of the encoding test, which has one for every variant of the commands.
fn samples() -> Vec<Command> {
    let decode = |line: &str| {
        let bytes: Vec<u8> = line.split(' ').map(|word| u8::from_str_radix(&word[..2], 16).unwrap()).collect();
        postcard::from_bytes(&bytes).unwrap()
    };
    include_str!("../../../commands/tests/golden/commands.txt").lines().map(decode).collect()
}

/// Checks the trace of a version, and that it has every command of that version and every keyspace event.
fn replay(version: ClusterVersion, file: &str) {
    let path = crate::golden::fixtures(file);
    if regenerates_golden_files(version) {
        let encoded = postcard::to_vec(&recording::record()).unwrap();
        fs::write(&path, zstd::encode_all(&encoded[..], 19).unwrap()).unwrap();
    }
    let file = fs::File::open(path).unwrap();
    let histories: Vec<History> =
        postcard::from_bytes(&zstd::decode_all(file).unwrap()).expect("the encoding of commands has changed");
    for sample in samples().into_iter().filter(|sample| version.allow(plan(sample).since()).is_ok()) {
        let mut steps = histories.iter().flat_map(|history| &history.steps);
        assert!(steps.any(|step| step.command == sample), "the trace lacks {sample:?}");
    }
    let mut events = BTreeSet::new();
    for History { name, first_revision, steps, observations } in histories {
        let mut execution = Execution::new(version, first_revision);
        for (index, (step, expected)) in steps.iter().zip(observations).enumerate() {
            let (reply, found) = execution.execute(step);
            assert!(
                found == expected,
                "the result has changed at step {index} of {name:?}\n command: {}\n   reply: {}\n   \
                 found: {found:?}\nexpected: {expected:?}",
                abbreviate(&step.command),
                abbreviate(&reply),
            );
        }
        events.append(&mut execution.events);
    }
    let later = (version > ClusterVersion::V9).then_some("evicted");
    assert_eq!(events, EVENTS.split(' ').chain(later).map(String::from).collect());
}

fn abbreviate(value: &impl Debug) -> String {
    format!("{value:?}").chars().take(2000).collect()
}
