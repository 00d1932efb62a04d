//! Tests of checkpoint staggering and of superseded cuts.

use super::{BackgroundJob, CheckpointReply, Duration, Instance, MAX_TURNS, State, time_of_turns};
use skink_engine::engine::{Engine, EngineOptions};
use skink_engine::position::LogPosition;

#[test]
fn queued_later_cut_supersedes_earlier_one() {
    let (environment, ..) = skink_engine::env::sim::environment(1, 4 << 20);
    let options = EngineOptions { segments: 1, log_file_len: 128 << 10, max_value_len: 1000, ..Default::default() };
    let engine = Engine::open(environment, "/data".as_ref(), options).unwrap().0;
    let at = |number| Instance::new(number).unwrap();
    let (mut state, mut waiting) =
        (State { jobs: Vec::new(), is_closed: false }, vec![Box::new(drop) as CheckpointReply]);
    assert!(!state.leave_to_later(at(1), &mut waiting));
    let cut = engine.checkpoints().cut(at(2), 1, LogPosition::ZERO, Vec::new(), Vec::new()).unwrap();
    state.jobs.push(BackgroundJob::Checkpoint { cut, replies: Vec::new(), turn: 2 });
    assert!(!state.leave_to_later(at(2), &mut waiting), "cuts at the same instance are abandoned together");
    assert!(state.leave_to_later(at(1), &mut waiting) && waiting.is_empty());
    assert!(matches!(&state.jobs[..], [BackgroundJob::Checkpoint { replies, turn: 0, .. }] if replies.len() == 1));
}

#[test]
fn checkpoints_are_staggered_from_the_first() {
    let seconds = |last| [0, 1, 2].map(|turns| time_of_turns(turns, last, 1_000_000_000).as_secs());
    assert_eq!([seconds(None), seconds(Some(Duration::from_secs(3)))], [[0, 2, 4], [0, 3, 6]]);
    assert_eq!(time_of_turns(4, None, u64::MAX), MAX_TURNS);
}
