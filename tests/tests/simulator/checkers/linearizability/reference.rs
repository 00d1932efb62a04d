//! Differential test: the checker and an independent one must agree on random valid and invalid histories.

use super::{Verdict, check};
use crate::history::{Action, Call, Ending, Outcome, State};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use todc_utils::linearizability::history::{Action as Moment, History};
use todc_utils::{Specification, WGLChecker};

/// Our sequential specification, adapted to the independent checker.
struct Object;

impl Specification for Object {
    type State = State;
    type Operation = (Action, Outcome);

    fn init() -> State {
        State::Value(None)
    }

    fn apply((action, answer): &(Action, Outcome), state: &State) -> (bool, State) {
        let (after, outcome) = state.after(action);
        (outcome == *answer, after)
    }
}

fn action(random: &mut StdRng) -> Action {
    let text = Bytes::from(vec![b'0' + random.random_range(1..4)]);
    match random.random_range(0..6) {
        0 => Action::Set(text),
        1 => Action::Delete,
        2 => Action::Append(text),
        3 => Action::Add(1),
        _ => Action::Get,
    }
}

/// Generates sequential calls for a few clients. Some calls are answered from a stale state.
fn history(random: &mut StdRng) -> Vec<(usize, Call)> {
    let clients = random.random_range(2..5);
    let mut free = vec![0; clients];
    let mut calls = Vec::new();
    let mut state = State::Value(None);
    let mut stale = state.clone();
    for number in 1..random.random_range(3..14) {
        let client = random.random_range(0..clients);
        // Each call takes effect at a distinct time.
        let effect = 1000 * number;
        let invoked = (effect - random.random_range(1..3000_u64).min(effect)).max(free[client]) + 1;
        let returned = effect + random.random_range(1..3000_u64);
        if invoked >= effect {
            continue;
        }
        free[client] = returned + 1;
        let action = action(random);
        let (after, mut outcome) = state.after(&action);
        if random.random_bool(0.3) {
            (_, outcome) = stale.after(&action);
        }
        stale = std::mem::replace(&mut state, after);
        calls.push((client, Call { action, invoked, returned, ending: Ending::Answered(outcome) }));
    }
    calls
}

fn is_right_by_the_other(calls: &[(usize, Call)]) -> bool {
    let mut moments = Vec::new();
    for (number, (client, call)) in calls.iter().enumerate() {
        let Ending::Answered(outcome) = &call.ending else { unreachable!("all are answered") };
        let operation = (call.action.clone(), outcome.clone());
        moments.push(((call.invoked, 2 * number), (*client, Moment::Call(operation.clone()))));
        moments.push(((call.returned, 2 * number + 1), (*client, Moment::Response(operation))));
    }
    moments.sort_by_key(|(at, _)| *at);
    WGLChecker::<Object>::is_linearizable(History::from_actions(
        moments.into_iter().map(|(_, moment)| moment).collect(),
    ))
}

#[test]
fn agrees_with_independent_checker() {
    let mut random = StdRng::seed_from_u64(1);
    let (mut right, mut wrong) = (0, 0);
    for _ in 0..3000 {
        let history = history(&mut random);
        if history.is_empty() {
            continue;
        }
        let calls: Vec<Call> = history.iter().map(|(_, call)| call.clone()).collect();
        let is_right = check(&calls, State::Value(None)) == Verdict::Linearizable;
        assert_eq!(is_right, is_right_by_the_other(&history), "{history:#?}");
        *if is_right { &mut right } else { &mut wrong } += 1;
    }
    assert!(right > 300 && wrong > 300, "{right} are right, {wrong} are wrong");
}
