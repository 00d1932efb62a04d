//! Linearizability of local reads, of any kind and over any keys: each read must have a position in the replicated log
//! at which the model gives the same reply.
//!
//! That position must follow every write and read answered before the read was invoked, and precede every batch
//! submitted after it returned. Expiry is evaluated at the ordered time of that position, so once any client has seen a
//! key expired, all later reads must too. Since the log order is known, no search is needed: placing each read at its
//! earliest valid position leaves the most freedom to later ones.

use crate::oracle::Oracle;
use crate::reference::Step;
use skink_engine::command::Context;
use skink_engine::command::{Command, Reply};
use std::collections::{BTreeMap, BTreeSet};

/// A completed read. Times are logical timestamps of the history.
#[derive(Debug, Clone)]
pub struct Read {
    pub command: Command,
    pub reply: Reply,
    pub invoked: u64,
    pub returned: u64,
}

/// The requests and replies that clients observed, with timestamps.
#[derive(Debug, Default)]
pub struct Heard {
    pub reads: Vec<Read>,
    /// The submission time of each batch, by number.
    pub handed_in: BTreeMap<u64, u64>,
    /// The reply time of each answered batch, by number.
    pub answered: BTreeMap<u64, u64>,
}

/// The state of a pass over the log that assigns positions to reads.
struct Walk<'h, O> {
    /// Reads that must follow a call which has no position yet, sorted by descending invocation time.
    waiting: Vec<&'h Read>,
    /// Reads that may take the current position.
    open: Vec<&'h Read>,
    /// The reply times of all calls that have no position yet.
    unplaced: BTreeSet<u64>,
    model: O,
}

impl<O: Oracle> Walk<'_, O> {
    /// Assigns the current position to every eligible read that it explains.
    fn place(&mut self, context: Context) {
        let mut tried = 0;
        loop {
            let first = self.unplaced.first().copied().unwrap_or(u64::MAX);
            while let Some(read) = self.waiting.pop_if(|read| read.invoked < first) {
                self.open.push(read);
            }
            let Some(read) = self.open.get(tried) else { return };
            if O::agrees(&self.model.execute(&read.command, context), &read.reply) {
                self.unplaced.remove(&read.returned);
                self.open.remove(tried);
            } else {
                tried += 1;
            }
        }
    }

    /// Checks that every read answered before `before` has a position.
    fn check_placed(&self, before: u64, context: Context) -> Result<(), String> {
        let late = self.open.iter().chain(self.waiting.last()).find(|read| read.returned < before);
        late.map_or(Ok(()), |read| Err(format!("READS: no position up to {} explains {read:?}", context.revision)))
    }
}

/// Checks all reads against the log. `first` is the context for reading the initial state.
pub fn check(heard: &Heard, steps: &[Step], model: impl Oracle, first: Context) -> Result<(), String> {
    let mut waiting: Vec<&Read> = heard.reads.iter().collect();
    waiting.sort_unstable_by_key(|read| std::cmp::Reverse(read.invoked));
    let unplaced = heard.reads.iter().map(|read| read.returned).chain(heard.answered.values().copied()).collect();
    let mut walk = Walk { waiting, open: Vec::new(), unplaced, model };
    let mut context = first;
    walk.place(context);
    for step in steps {
        if let Some(handed_in) = step.batch.and_then(|batch| heard.handed_in.get(&batch)) {
            walk.check_placed(*handed_in, context)?;
        }
        context.now_ms = step.time_ms;
        for (command, revision) in &step.writes {
            walk.place(context);
            context.revision = *revision;
            walk.model.execute(command, context);
        }
        if let Some(answered) = step.batch.and_then(|batch| heard.answered.get(&batch)) {
            walk.unplaced.remove(answered);
        }
        walk.place(context);
    }
    walk.check_placed(u64::MAX, context)
}

#[cfg(test)]
mod tests {
    use super::{Command, Context, Heard, Read, Reply, Step, check};
    use skink_engine::command::{Expiry, Put, PutMode, StringCommand};
    use skink_engine::position::{Instance, Revision};
    use skink_engine::testing::model::Model;

    const FIRST: Context = Context { revision: Revision::ZERO, now_ms: 0, max_value_len: 100 };

    /// Checks reads against a log in which batch 1 writes a key that expires at time 20 and batch 2 is empty, at time
    /// 30.
    fn is_right(handed_in: [u64; 2], answered: u64, reads: &[(u64, u64, bool)]) -> bool {
        let put = Command::from(Put { expiry: Expiry::AtMs(20), ..Put::new(PutMode::Upsert, "k", "v") });
        let (revision, get) =
            (Instance::new(1).unwrap().revision(0), Command::from(StringCommand::Read { key: "k".into() }));
        let mut model = Model::default();
        model.execute(&put, Context { revision, ..FIRST });
        let read = |&(invoked, returned, is_there): &(u64, u64, bool)| {
            let reply = if is_there { model.execute(&get, FIRST) } else { Reply::Missing };
            Read { command: get.clone(), reply, invoked, returned }
        };
        let heard = Heard {
            reads: reads.iter().map(read).collect(),
            handed_in: (1..).zip(handed_in).collect(),
            answered: [(1, answered)].into(),
        };
        let steps = [
            Step { batch: Some(1), time_ms: 10, writes: vec![(put, revision)] },
            Step { batch: Some(2), time_ms: 30, writes: Vec::new() },
        ];
        check(&heard, &steps, Model::new(), FIRST).is_ok()
    }

    #[test]
    fn rejects_stale_future_and_resurrected_reads() {
        assert!(is_right([10, 50], 20, &[(1, 2, false), (11, 12, false), (13, 14, true), (51, 52, false)]));
        assert!(!is_right([10, 50], 20, &[(1, 2, true)]), "before the write was submitted");
        assert!(!is_right([10, 50], 20, &[(21, 22, false)]), "after the write was answered");
        assert!(!is_right([10, 50], 20, &[(11, 12, true), (13, 14, false)]), "after a read that saw it");
        assert!(is_right([10, 50], 20, &[(11, 14, true), (12, 13, false)]), "concurrent with that read");
        assert!(!is_right([10, 50], 20, &[(51, 52, false), (53, 54, true)]), "it had expired");
    }
}
