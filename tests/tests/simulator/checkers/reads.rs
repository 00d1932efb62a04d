//! Reads beside the order, of any kind and over any keys: each has a place in the order at which the model gives its reply.
//!
//! That place is behind all that was answered before the read was asked for, reads too, and before every batch that was handed in after it was answered. It is taken at the
//! order's time there: a key that anybody has found expired is so for all who ask later. As the order is known, nothing is searched: the earliest place that explains
//! a read leaves most room to those after it.

use crate::reference::Step;
use skink_engine::command::{Command, Reply};
use skink_engine::evaluate::Context;
use skink_engine::testing::model::{Model, agree};
use std::collections::{BTreeMap, BTreeSet};

/// A read that was answered; times are the history's stamps.
#[derive(Debug)]
pub struct Read {
    pub command: Command,
    pub reply: Reply,
    pub invoked: u64,
    pub returned: u64,
}

/// What clients have heard, and when.
#[derive(Debug, Default)]
pub struct Heard {
    pub reads: Vec<Read>,
    /// By the numbers of batches, when they were handed in.
    pub handed_in: BTreeMap<u64, u64>,
    /// And when those were answered that were.
    pub answered: BTreeMap<u64, u64>,
}

/// Reads on their way through the order.
struct Walk<'h> {
    /// Those that something before them keeps from having a place here, the first to be asked for last.
    waiting: Vec<&'h Read>,
    /// Those that could have one.
    open: Vec<&'h Read>,
    /// When all that was answered that has no place yet.
    unplaced: BTreeSet<u64>,
    model: Model,
}

impl Walk<'_> {
    /// Gives the present place to all reads that it explains.
    fn place(&mut self, context: Context) {
        let mut tried = 0;
        loop {
            let first = self.unplaced.first().copied().unwrap_or(u64::MAX);
            while let Some(read) = self.waiting.pop_if(|read| read.invoked < first) {
                self.open.push(read);
            }
            let Some(read) = self.open.get(tried) else { return };
            if agree(&self.model.execute(&read.command, context), &read.reply) {
                self.unplaced.remove(&read.returned);
                self.open.remove(tried);
            } else {
                tried += 1;
            }
        }
    }

    /// No read that was answered before a time is still without a place.
    fn check_placed(&self, before: u64, context: Context) -> Result<(), String> {
        let late = self.open.iter().chain(self.waiting.last()).find(|read| read.returned < before);
        late.map_or(Ok(()), |read| Err(format!("READS: no place up to {} explains {read:?}", context.revision)))
    }
}

/// `first` is what the state before all steps is read with.
pub fn check(heard: &Heard, steps: &[Step], first: Context) -> Result<(), String> {
    let mut waiting: Vec<&Read> = heard.reads.iter().collect();
    waiting.sort_unstable_by_key(|read| std::cmp::Reverse(read.invoked));
    let unplaced = heard.reads.iter().map(|read| read.returned).chain(heard.answered.values().copied()).collect();
    let mut walk = Walk { waiting, open: Vec::new(), unplaced, model: Model::default() };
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
    use super::{Command, Context, Heard, Model, Read, Reply, Step, check};
    use skink_engine::command::{Expiry, Put, PutMode};
    use skink_engine::position::{Instance, Revision};

    const FIRST: Context = Context { revision: Revision::ZERO, now_ms: 0, max_value_len: 100 };

    /// Batch 1 writes a key that expires at 20, batch 2 nothing, at 30.
    fn is_right(handed_in: [u64; 2], answered: u64, reads: &[(u64, u64, bool)]) -> bool {
        let put = Command::Put(Put { expiry: Expiry::AtMs(20), ..Put::new(PutMode::Upsert, "k", "v") });
        let (revision, get) = (Instance::new(1).unwrap().revision(0), Command::Read { key: "k".into() });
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
        check(&heard, &steps, FIRST).is_ok()
    }

    #[test]
    fn a_read_is_not_of_the_past_nor_of_the_future_and_nothing_comes_back() {
        assert!(is_right([10, 50], 20, &[(1, 2, false), (11, 12, false), (13, 14, true), (51, 52, false)]));
        assert!(!is_right([10, 50], 20, &[(1, 2, true)]), "before the write was handed in");
        assert!(!is_right([10, 50], 20, &[(21, 22, false)]), "behind its answer");
        assert!(!is_right([10, 50], 20, &[(11, 12, true), (13, 14, false)]), "behind a read that saw it");
        assert!(is_right([10, 50], 20, &[(11, 14, true), (12, 13, false)]), "beside that read");
        assert!(!is_right([10, 50], 20, &[(51, 52, false), (53, 54, true)]), "it had expired");
    }
}
