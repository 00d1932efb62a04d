//! Linearizability: the replies for each object must match some sequential order in which every call takes effect
//! between its invocation and its response.
//!
//! The search is the Wing and Gong algorithm with Lowe's memoization. A call without a response may take effect at any
//! time after its invocation, or never. The checker is tested against an independent implementation.

#[cfg(test)]
mod reference;

use crate::history::{Call, Ending, History, State};
use crate::operations::ACCOUNTS;
use std::collections::HashSet;

/// The result of the search.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    /// No order explains the replies; `explained` is the length of the longest valid prefix.
    Wrong {
        explained: usize,
    },
    /// Too many orders to try.
    Undecided,
}

/// Maximum number of search steps.
const MAX_STEPS: u64 = 3_000_000;
const END: usize = usize::MAX;

/// Checks the calls on every object. With an injected bug or a disabled rule, the search need not decide: an error
/// would wrongly count as a detection.
pub fn check_all(history: &History, must_decide: bool) -> Result<(), String> {
    for (object, calls) in history.objects() {
        let initial = if object == "accounts" { State::Accounts(vec![0; ACCOUNTS]) } else { State::Value(None) };
        match check(calls, initial.clone()) {
            Verdict::Linearizable => {}
            Verdict::Undecided if !must_decide => {}
            Verdict::Undecided => return Err(format!("UNDECIDED: the history of {object} has too many orders")),
            Verdict::Wrong { explained } => {
                let (count, first) = (calls.len(), first_unexplained(calls, &initial));
                return Err(format!(
                    "LINEARIZABILITY of {object}: {explained} of {count} calls linearize; first failure: {first:?}"
                ));
            }
        }
    }
    Ok(())
}

/// The invocations and responses of calls not yet linearized, as a linked list in time order.
struct Moments {
    /// Call `n` has its invocation at index `2n` and its response at `2n + 1`.
    next: Vec<usize>,
    previous: Vec<usize>,
    head: usize,
}

impl Moments {
    fn new(calls: &[Call]) -> Moments {
        let mut order = Vec::new();
        for (number, call) in calls.iter().enumerate() {
            order.push((call.invoked, 2 * number));
            match call.ending {
                Ending::Answered(_) => order.push((call.returned, 2 * number + 1)),
                // The call must be linearized before the end of the history.
                Ending::Happened => order.push((u64::MAX, 2 * number + 1)),
                Ending::Unknown => {}
            }
        }
        order.sort_unstable();
        let (mut next, mut previous) = (vec![END; 2 * calls.len()], vec![END; 2 * calls.len()]);
        for pair in order.windows(2) {
            next[pair[0].1] = pair[1].1;
            previous[pair[1].1] = pair[0].1;
        }
        Moments { next, previous, head: order.first().map_or(END, |(_, moment)| *moment) }
    }

    fn remove(&mut self, moment: usize) {
        let (before, after) = (self.previous[moment], self.next[moment]);
        if before == END {
            self.head = after
        } else {
            self.next[before] = after
        }
        if after != END {
            self.previous[after] = before;
        }
    }

    /// Undoes the most recent removal.
    fn put_back(&mut self, moment: usize) {
        let (before, after) = (self.previous[moment], self.next[moment]);
        if before == END {
            self.head = moment
        } else {
            self.next[before] = moment
        }
        if after != END {
            self.previous[after] = moment;
        }
    }
}

fn has_end(call: &Call) -> bool {
    call.ending != Ending::Unknown
}

/// Searches for a linearization of the calls on one object.
pub fn check(calls: &[Call], initial: State) -> Verdict {
    let mut moments = Moments::new(calls);
    let mut state = initial;
    let mut placed = vec![0_u64; calls.len().div_ceil(64)];
    let mut tried: HashSet<(Vec<u64>, State)> = HashSet::new();
    let mut stack: Vec<(usize, State)> = Vec::new();
    let (mut moment, mut steps, mut explained) = (moments.head, 0, 0);
    loop {
        if moment == END {
            // The remaining calls have no response and need not have taken effect.
            return Verdict::Linearizable;
        }
        let (number, is_end) = (moment / 2, moment % 2 == 1);
        if is_end {
            // A call returned before it was linearized, so backtrack.
            let Some((last, before)) = stack.pop() else { return Verdict::Wrong { explained } };
            state = before;
            placed[last / 64] &= !(1 << (last % 64));
            if has_end(&calls[last]) {
                moments.put_back(2 * last + 1);
            }
            moments.put_back(2 * last);
            moment = moments.next[2 * last];
            continue;
        }
        steps += 1;
        if steps > MAX_STEPS {
            return Verdict::Undecided;
        }
        let call = &calls[number];
        let (after, outcome) = state.after(&call.action);
        let fits = match &call.ending {
            Ending::Answered(answer) => *answer == outcome,
            Ending::Unknown | Ending::Happened => true,
        };
        if fits {
            placed[number / 64] |= 1 << (number % 64);
            if tried.insert((placed.clone(), after.clone())) {
                stack.push((number, std::mem::replace(&mut state, after)));
                explained = explained.max(stack.len());
                moments.remove(2 * number);
                if has_end(call) {
                    moments.remove(2 * number + 1);
                }
                moment = moments.head;
                continue;
            }
            placed[number / 64] &= !(1 << (number % 64));
        }
        moment = moments.next[moment];
    }
}

fn is_answered(call: &Call) -> bool {
    matches!(call.ending, Ending::Answered(_))
}

/// Returns the history as it was known at `moment`.
fn known_by(calls: &[Call], moment: u64) -> Vec<Call> {
    let begun = calls.iter().filter(|call| call.invoked <= moment);
    begun
        .map(|call| match call.ending {
            Ending::Answered(_) if call.returned > moment => Call { ending: Ending::Unknown, ..call.clone() },
            _ => call.clone(),
        })
        .collect()
}

/// Returns the earliest response that makes the history non-linearizable.
pub fn first_unexplained(calls: &[Call], initial: &State) -> Option<Call> {
    let mut ends: Vec<u64> = calls.iter().filter(|call| is_answered(call)).map(|call| call.returned).collect();
    ends.sort_unstable();
    let is_explained = |end: &u64| !matches!(check(&known_by(calls, *end), initial.clone()), Verdict::Wrong { .. });
    let end = *ends.get(ends.partition_point(is_explained))?;
    calls.iter().find(|call| is_answered(call) && call.returned == end).cloned()
}

#[cfg(test)]
mod tests {
    use super::{Verdict, check};
    use crate::history::{Action, Call, Ending, Outcome, State};
    use bytes::Bytes;

    fn bytes(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    fn set(text: &str) -> Action {
        Action::Set(bytes(text))
    }

    fn call(action: Action, invoked: u64, returned: u64, outcome: Outcome) -> Call {
        Call { action, invoked, returned, ending: Ending::Answered(outcome) }
    }

    fn lost(action: Action, invoked: u64, ending: Ending) -> Call {
        Call { action, invoked, returned: invoked + 1, ending }
    }

    fn got(text: Option<&str>) -> Outcome {
        Outcome::Value(text.map(bytes))
    }

    fn is_linearizable(calls: &[Call]) -> bool {
        match check(calls, State::Value(None)) {
            Verdict::Linearizable => true,
            Verdict::Wrong { .. } => false,
            Verdict::Undecided => panic!("small histories are decided"),
        }
    }

    #[test]
    fn sequential_history_is_linearizable() {
        let calls = [
            call(set("a"), 1, 2, Outcome::Done),
            call(Action::Get, 3, 4, got(Some("a"))),
            call(Action::Append(bytes("b")), 5, 6, Outcome::Integer(2)),
            call(Action::Delete, 7, 8, Outcome::Integer(1)),
            call(Action::Delete, 9, 10, Outcome::Integer(0)),
            call(Action::Add(3), 11, 12, Outcome::Integer(3)),
            call(Action::Get, 13, 14, got(Some("3"))),
        ];
        assert!(is_linearizable(&calls));
    }

    #[test]
    fn stale_read_is_rejected() {
        let calls = [
            call(set("a"), 1, 2, Outcome::Done),
            call(set("b"), 3, 4, Outcome::Done),
            call(Action::Get, 5, 6, got(Some("a"))),
        ];
        assert!(!is_linearizable(&calls));
    }

    #[test]
    fn overlapping_calls_may_take_either_order() {
        let read = |value| {
            [
                call(set("a"), 1, 10, Outcome::Done),
                call(set("b"), 2, 9, Outcome::Done),
                call(Action::Get, 11, 12, got(Some(value))),
            ]
        };
        assert!(is_linearizable(&read("a")) && is_linearizable(&read("b")) && !is_linearizable(&read("c")));
    }

    #[test]
    fn reads_are_monotonic() {
        let calls = [
            call(set("a"), 1, 100, Outcome::Done),
            call(Action::Get, 2, 3, got(Some("a"))),
            call(Action::Get, 4, 5, got(None)),
        ];
        assert!(!is_linearizable(&calls));
        assert!(is_linearizable(&[calls[0].clone(), calls[2].clone()]));
    }

    #[test]
    fn lost_update_is_rejected() {
        let calls = [call(Action::Add(1), 1, 5, Outcome::Integer(1)), call(Action::Add(1), 2, 6, Outcome::Integer(1))];
        assert!(!is_linearizable(&calls));
    }

    #[test]
    fn unanswered_write_happens_at_most_once() {
        let unknown = lost(Action::Add(1), 1, Ending::Unknown);
        let read = |value, at| call(Action::Get, at, at + 1, got(value));
        assert!(is_linearizable(&[unknown.clone(), read(None, 3), read(None, 5)]));
        assert!(is_linearizable(&[unknown.clone(), read(None, 3), read(Some("1"), 5)]));
        assert!(!is_linearizable(&[unknown.clone(), read(Some("1"), 3), read(None, 5)]));
        assert!(!is_linearizable(&[unknown, read(Some("1"), 3), read(Some("2"), 5)]));
        let before = lost(set("a"), 10, Ending::Unknown);
        assert!(!is_linearizable(&[before, read(Some("a"), 3)]), "not before it began");
    }

    #[test]
    fn executed_write_may_take_effect_late() {
        let happened = lost(Action::Add(1), 1, Ending::Happened);
        let add = |sum, at| call(Action::Add(10), at, at + 1, Outcome::Integer(sum));
        assert!(is_linearizable(&[happened.clone(), add(10, 3), add(21, 5)]));
        assert!(is_linearizable(&[happened, add(10, 3), add(20, 5)]), "it may follow all other calls");
    }

    #[test]
    fn transfers_are_atomic() {
        let accounts = State::Accounts(vec![0, 0]);
        let transfer = call(Action::Transfer { from: 0, to: 1, amount: 5 }, 1, 9, Outcome::Integers(vec![-5, 5]));
        let read = |values: [i64; 2]| call(Action::GetAll, 2, 3, Outcome::Integers(values.to_vec()));
        for (values, expected) in [([0, 0], true), ([-5, 5], true), ([-5, 0], false), ([0, 5], false)] {
            let verdict = check(&[transfer.clone(), read(values)], accounts.clone());
            assert_eq!(verdict == Verdict::Linearizable, expected, "{values:?}");
        }
        let fails = call(Action::FailToTransfer, 4, 5, Outcome::RolledBack);
        assert_eq!(check(&[transfer, fails], accounts), Verdict::Linearizable);
    }

    #[test]
    fn handles_many_unanswered_writes() {
        let mut calls: Vec<Call> =
            (0..30).map(|number| lost(set(&format!("lost {number}")), number, Ending::Unknown)).collect();
        for number in 0..50 {
            let at = 100 + 4 * number;
            calls.push(call(set(&format!("{number}")), at, at + 1, Outcome::Done));
            calls.push(call(Action::Get, at + 2, at + 3, got(Some(&format!("{number}")))));
        }
        assert!(is_linearizable(&calls));
    }
}
