//! A script round leaves the same state whether its drafted outcome is committed, its transactions are executed
//! together, or one by one. A draft on top of unexecuted rounds sees what one on their result does.

use super::{Policy, Replica, add, batch_of, decoded, on_list, push, transaction};
use crate::command::family::collection::Indexes;
use crate::command::family::list::ListOperation;
use crate::command::family::set::SetOperation;
use crate::command::{Command, Footprint, KeyspaceCommand, Plan, Put, PutMode, Reply, SetCommand};
use crate::engine::{Draft, Drafted, DraftedChanges, InFlight};
use crate::position::Instance;
use crate::testing::strategies::history;
use proptest::collection::vec;
use proptest::prelude::{any, proptest};
use std::collections::{BTreeMap, VecDeque};

/// A round that the leader has not executed.
struct Unexecuted {
    instance: u64,
    now_ms: u64,
    plans: Vec<Plan>,
    drafted: Option<Drafted>,
}

struct Replicas {
    leader: Replica,
    follower: Replica,
    /// It executes each transaction alone, and drafts only on an executed state.
    reference: Replica,
    unexecuted: VecDeque<Unexecuted>,
    passed_on: Option<DraftedChanges>,
    instance: u64,
}

fn at(instance: u64) -> Instance {
    Instance::new(instance).unwrap()
}

impl Replicas {
    fn new([leader, follower]: [Policy; 2]) -> Replicas {
        let [leader, follower, reference] = [leader, follower, Policy::Always].map(Replica::open);
        Replicas { leader, follower, reference, unexecuted: VecDeque::new(), passed_on: None, instance: 0 }
    }

    /// Makes the leader execute its oldest rounds, until at most `left` remain.
    fn execute_until(&mut self, left: usize) {
        while self.unexecuted.len() > left {
            let Unexecuted { instance, now_ms, plans, drafted } = self.unexecuted.pop_front().unwrap();
            match drafted {
                Some(it) => {
                    assert!(self.leader.on_full_disk(|engine| it.commit(engine, plans.iter(), at(instance), now_ms)))
                }
                None => {
                    drop(self.leader.execute(&batch_of(instance, now_ms, plans.into_iter().map(Plan::into_command))))
                }
            }
        }
    }

    /// Runs a round on top of at most `lag` others, which the leader executes meanwhile. If it `is_cut_short`, its last
    /// call is discarded.
    fn run_round(&mut self, calls: &[Vec<Command>], now_ms: u64, lag: usize, is_cut_short: bool) {
        let needs_all_keys = calls.iter().flatten().any(|it| it.footprint(&mut |_, _| {}) == Footprint::Everything);
        self.execute_until(if needs_all_keys || self.passed_on.is_none() { 0 } else { lag });
        let executed = at(self.instance - self.unexecuted.len() as u64);
        self.instance += 1;
        let [mut draft, mut expected] = [&self.leader, &self.reference]
            .map(|it| Draft::new(&it.engine, at(self.instance).revision(0), now_ms, 1 << 20));
        match self.passed_on.take() {
            Some(changes) if self.unexecuted.is_empty() => changes.release(&self.leader.engine),
            None => {}
            drafted => draft.follow(InFlight { executed, drafted, may_write: Box::new(|_| false) }),
        }
        let mut plans = Vec::new();
        for (number, call) in calls.iter().enumerate() {
            for command in call {
                let (reply, expected) = (draft.evaluate(command).unwrap(), expected.evaluate(command).unwrap());
                assert!(reply == expected || command.unnamed_keys().is_some(), "{command:?}: {reply:?}, {expected:?}");
                self.leader.disturb();
            }
            if !is_cut_short || number + 1 < calls.len() {
                plans.extend(draft.close().unwrap());
                expected.close().unwrap();
            }
            self.execute_until(self.unexecuted.len().saturating_sub(usize::from(number % 3 == 1)));
        }
        let (drafted, passed_on) = draft.finish().unzip();
        self.passed_on = passed_on;
        self.replicate(plans.iter().map(|plan| decoded(plan.command())).collect(), now_ms);
        self.unexecuted.push_back(Unexecuted { instance: self.instance, now_ms, plans, drafted });
    }

    /// Executes commands outside a round, which leaves their trees dirty.
    fn run_plain(&mut self, commands: Vec<Command>, now_ms: u64) {
        self.execute_until(0);
        self.passed_on.take().into_iter().for_each(|changes| changes.release(&self.leader.engine));
        self.instance += 1;
        let batch = batch_of(self.instance, now_ms, commands);
        let expected = self.reference.execute(&batch);
        for replica in [&mut self.leader, &mut self.follower] {
            assert_eq!(replica.execute(&batch), expected);
        }
    }

    fn replicate(&mut self, transactions: Vec<Command>, now_ms: u64) {
        let batch = batch_of(self.instance, now_ms, transactions);
        self.reference.execute(&batch);
        let mut rest = &batch[..];
        while let [(_, context), ..] = rest {
            let plans: Vec<Plan> = rest.iter().map(|(it, _)| self.follower.engine.store().plan(it.clone())).collect();
            let count = self.follower.on_full_disk(|engine| engine.store().execute_together(plans.iter(), *context));
            assert_eq!(count, plans.iter().take_while(|plan| plan.footprint() == Footprint::Keys).count());
            self.follower.execute(&rest[count..rest.len().min(count + 1)]);
            rest = rest.get(count + 1..).unwrap_or_default();
        }
    }

    /// Checks that all have the same records and messages. Wherever the reference has a tombstone, the others must have
    /// one that is at least as new, or a hand-off would miss a deletion.
    fn check(&mut self) {
        self.execute_until(0);
        let summary = |replica: &Replica| {
            let revisions: BTreeMap<String, u64> = replica.state().records_and_tombstones.into_iter().collect();
            (replica.engine.store().digests().unwrap(), replica.messages(self.instance), revisions)
        };
        let (expected_digests, expected_messages, expected_revisions) = summary(&self.reference);
        for (digests, messages, revisions) in [&self.leader, &self.follower].map(summary) {
            assert_eq!((&digests, &messages), (&expected_digests, &expected_messages));
            for (record, expected) in &expected_revisions {
                assert!(
                    revisions.get(record) >= Some(expected),
                    "{record} is at {:?}, not {expected}",
                    revisions.get(record)
                );
            }
        }
    }
}

proptest! {
    #[test]
    #[ignore = "slow: takes several seconds"]
    fn all_ways_to_execute_rounds_agree(
        steps in history(1..=200),
        round_len in 3..40_usize,
        call_len in 1..8_usize,
        has_ranges: bool,
        choices in vec((0..4_usize, 0..8_u8), 70),
        seeds in any::<[u64; 2]>(),
    ) {
        let mut replicas = Replicas::new(seeds.map(Policy::Random));
        let is_used = |it: &&Command| !it.is_transaction() && (has_ranges || it.footprint(&mut |_, _| {}) == Footprint::Keys);
        for (round, (lag, ending)) in steps.chunks(round_len).zip(choices) {
            if ending >= 5 {
                replicas.run_plain(round.iter().map(|step| step.command.clone()).collect(), round[0].context.now_ms);
                continue;
            }
            let calls = round.chunks(call_len).map(|call| call.iter().flat_map(|step| step.command.parts()));
            let calls: Vec<Vec<Command>> = calls.map(|call| call.filter(is_used).cloned().collect()).collect();
            replicas.run_round(&calls, round[0].context.now_ms, lag, ending == 0);
        }
        replicas.check();
    }
}

#[test]
fn round_works_on_a_dirty_tree_without_writing_it_back() {
    let mut replicas = Replicas::new([Policy::Never; 2]);
    let held = |it: &Replicas| [&it.leader, &it.follower].map(|it| it.engine.store().held_bytes().sum::<u64>());
    replicas.run_plain((0..300).map(|member| add("set", member)).collect(), 1000);
    let before = held(&replicas);
    let remove = |member: usize| SetOperation::Remove(vec![member.to_string().into()]);
    for member in 0..4 {
        let on_set = |operation| Command::from(SetCommand::One { key: "set".into(), operation });
        let calls = [vec![add("set", 1000 + member), on_set(remove(member))], vec![on_set(SetOperation::Length)]];
        replicas.run_round(&calls, 1000, member % 2, false);
    }
    replicas.run_plain(vec![add("set", 0), transaction(vec![add("set", 1), push("list")], false)], 1000);
    let after = held(&replicas);
    assert!(
        before[0] > 16 << 10 && after.iter().zip(before).all(|(it, before)| *it > before / 2),
        "{before:?} {after:?}"
    );
    replicas.check();
}

#[test]
fn key_that_a_round_creates_and_deletes_gets_a_new_tombstone() {
    let mut replicas = Replicas::new([Policy::Never; 2]);
    let (put, delete) =
        (Put::new(PutMode::Upsert, "key", "value"), KeyspaceCommand::Delete { keys: vec!["key".into()] });
    for _ in 0..2 {
        replicas.run_round(&[vec![put.clone().into()], vec![delete.clone().into()]], 1000, 0, false);
        replicas.check();
    }
}

/// All changes of a transaction have one revision, so the link to a node does not show that its record is outdated.
#[test]
fn copy_in_a_transaction_has_the_changes_made_in_place() {
    let copy = |destination: &'static str| {
        KeyspaceCommand::Copy { source: "list".into(), destination: destination.into(), database: None, replace: true }
            .into()
    };
    let replace = on_list("list", ListOperation::Set { index: Some(0), element: "new".into() });
    let read = |key| on_list(key, ListOperation::Range(Indexes::ALL));
    let commands = [vec![push("list"); 20], vec![copy("first"), replace, copy("second"), read("list"), read("second")]];
    let replies = Replica::open(Policy::Never).execute(&batch_of(1, 1000, [transaction(commands.concat(), true)]));
    let [Reply::Transaction(replies)] = &replies[..] else { panic!("{replies:?}") };
    assert_eq!(replies[replies.len() - 2], replies[replies.len() - 1]);
}
