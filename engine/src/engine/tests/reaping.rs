//! Freeing the nodes of deleted collections, and the disk use of collections under lasting load.

use super::model::{check, instance};
use super::options;
use crate::backup::verify::verify;
use crate::command::family::keyspace::ExpiryRule;
use crate::command::family::list::{ListOperation, Side};
use crate::command::family::sorted_set::{Rule, SortedSetOperation};
use crate::command::{
    Command, Context, Double, Expiry, Head, KeyspaceCommand, ListCommand, OrphanPart, Put, PutMode, Reply,
    SortedSetCommand, StringCommand, WriteKind,
};
use crate::engine::{Engine, OrphanCursor};
use crate::env::sim::environment;
use crate::error::Fault;
use crate::key::Space;
use crate::position::LogPosition;
use crate::testing::model::{Model, agree};
use crate::testing::strategies::history;
use bytes::Bytes;
use proptest::collection::vec;
use proptest::proptest;
use std::path::Path;

/// The maximum value lengths that give nodes of 32 bytes and of 1 KiB.
pub(super) const TINY_NODES: usize = 1 << 10;
const REAL_NODES: usize = 1 << 20;

pub(super) struct Bench {
    pub(super) engine: Engine,
    pub(super) context: Context,
    log_end: LogPosition,
}

impl Bench {
    pub(super) fn new(max_value_len: usize) -> Bench {
        let (engine, opened) = Engine::open(environment(3, 16 << 20).0, Path::new("/data"), options()).unwrap();
        let context = Context { revision: instance(1).revision(0), now_ms: 0, max_value_len };
        Bench { engine, context, log_end: opened.writer.end() }
    }

    fn run(&mut self, command: impl Into<Command>) -> Reply {
        self.context.revision = self.context.revision.instance().next().revision(0);
        let reply = self.engine.store().execute(&command.into(), self.context).unwrap();
        assert!(!reply.is_failure(), "{reply:?}");
        reply
    }

    /// Appends elements of 100 bytes to a list.
    fn push(&mut self, key: &str, count: usize) {
        let elements = vec![Bytes::from(vec![7; 100]); count];
        let operation = ListOperation::Push { side: Side::Right, elements: elements.into(), only_if_exists: false };
        self.run(ListCommand::One { key: key.to_string().into(), operation });
    }

    fn delete(&mut self, key: &str) {
        assert_eq!(self.run(KeyspaceCommand::Delete { keys: vec![key.to_string().into()] }), Reply::Integer(1));
    }

    /// Returns the commands of one pass.
    fn search(&self, limit: usize) -> Vec<Command> {
        let (mut cursor, mut commands) = (OrphanCursor::default(), Vec::new());
        loop {
            commands.extend(self.engine.maintenance().find_orphans(&mut cursor, limit).unwrap());
            if cursor == OrphanCursor::default() {
                return commands;
            }
        }
    }

    fn reap(&mut self, limit: usize) {
        self.search(limit).into_iter().for_each(|command| drop(self.run(command)));
        assert_eq!(self.engine.store().orphan_count(), 0);
    }

    /// Takes a checkpoint and verifies it.
    pub(super) fn damage(&self) -> Vec<Fault> {
        let cut = self
            .engine
            .checkpoints()
            .cut(self.context.revision.instance(), 0, self.log_end, Vec::new(), Vec::new())
            .unwrap();
        self.engine.checkpoint(&cut, false).unwrap();
        verify(self.engine.environment(), Path::new("/data")).unwrap().damage
    }

    /// Returns the bytes of the segment files after maintenance.
    fn file_bytes(&self) -> u64 {
        self.engine.store().write_back_for_cut().unwrap();
        while self.engine.maintenance().maintain(&|_| ()).unwrap() {}
        self.engine.store().file_bytes()
    }
}

proptest! {
    #[test]
    #[ignore = "slow: takes several seconds"]
    fn reaping_leaves_exactly_the_reachable_nodes(steps in history(1..=80), plan in vec((1..12_usize, 0..6_u8), 80)) {
        let (mut bench, mut model) = (Bench::new(TINY_NODES), Model::new());
        let (mut cursor, mut late) = (OrphanCursor::default(), Vec::new());
        for (step, (limit, fate)) in steps.into_iter().zip(plan) {
            let mut reaps = bench.engine.maintenance().find_orphans(&mut cursor, limit).unwrap();
            match fate {
                0 => reaps.clear(),
                1 => late.append(&mut reaps),
                2 => late.extend(reaps.clone()),
                3 => reaps.extend(late.pop()),
                _ => {}
            }
            for command in [step.command].iter().chain(&reaps) {
                let reply = bench.engine.store().execute(command, step.context).unwrap();
                assert!(agree(&model.execute(command, step.context), &reply), "{command:?}: {reply:?}");
            }
        }
        bench.reap(7);
        // This also compares the revisions, which `WATCH` relies on.
        check(&model, 0, |command| bench.run(command.clone()));
        let damage = bench.damage();
        assert!(damage.is_empty(), "{damage:?}");
    }
}

#[test]
fn lost_command_leaks_nothing() {
    let mut bench = Bench::new(TINY_NODES);
    bench.push("list", 50);
    bench.delete("list");
    let mut commands = bench.search(10);
    commands.remove(2);
    commands.into_iter().for_each(|command| drop(bench.run(command)));
    assert_eq!((bench.engine.store().orphan_count(), bench.damage().len()), (1, 0));
    bench.reap(10);
    assert_eq!(bench.engine.store().live_bytes(), 0);
}

#[test]
fn replaced_chunks_are_reaped() {
    let mut bench = Bench::new(REAL_NODES);
    let set = Put::new(PutMode::Upsert, "session", vec![7; 50_000]);
    for _ in 0..3 {
        bench.run(set.clone());
        bench.run(StringCommand::Append { key: "session".into(), bytes: "x".into() });
    }
    assert_eq!((bench.engine.store().orphan_count(), bench.damage().len()), (2, 0));
    bench.reap(10);
    assert_eq!(bench.run(StringCommand::Read { key: "session".into() }).data_len(), 50_001);
    assert!(bench.engine.store().live_bytes() < 56_000);
}

#[test]
fn tree_with_a_head_is_never_reaped() {
    let mut bench = Bench::new(TINY_NODES);
    bench.push("old", 5);
    bench.run(KeyspaceCommand::Rename { source: "old".into(), destination: "new".into(), replace: true });
    bench.run(KeyspaceCommand::SetExpiry { key: "new".into(), expiry: Expiry::AtMs(5), rule: ExpiryRule::Always });
    bench.context.now_ms = 9;
    let tree = bench.engine.store().read("new".into(), 0, |it| Head::of(it?)?.tree).unwrap().unwrap();
    let before = bench.engine.store().segment_cuts();
    for owner in ["old", "new"] {
        let part = OrphanPart { tree, owner: owner.into(), previous: None, nodes: vec![tree.node(1)], is_last: true };
        bench.run(KeyspaceCommand::Reap { parts: vec![part] });
    }
    assert_eq!((bench.engine.store().segment_cuts(), bench.search(10)), (before, Vec::new()));
}

#[test]
fn small_orphans_among_live_trees_share_commands() {
    let mut bench = Bench::new(TINY_NODES);
    (0..1200).for_each(|key| bench.push(&key.to_string(), 2));
    (0..1200).step_by(3).for_each(|key| bench.delete(&key.to_string()));
    bench.engine.store().set_adopting(true);
    assert_eq!(bench.search(2000), []);
    bench.engine.store().set_adopting(false);
    let commands = bench.search(2000);
    assert!(
        commands.len() <= 6 && commands.iter().all(|it| crate::testing::plan(it).write_kind() == WriteKind::Remove),
        "{}",
        commands.len()
    );
    bench.reap(2000);
    assert_eq!([Space::ANCHORS, Space::NODES].map(|space| bench.engine.store().key_count_in(space)), [800, 1600]);
}

#[test]
fn writers_that_outrun_the_reaper_cause_debt() {
    let (mut bench, mut cursor) = (Bench::new(REAL_NODES), OrphanCursor::default());
    bench.engine.debt().set_unit(10_000);
    let debts = [(); 5].map(|()| {
        bench.push("list", 500);
        bench.delete("list");
        bench
            .engine
            .maintenance()
            .find_orphans(&mut cursor, 5)
            .unwrap()
            .into_iter()
            .for_each(|command| drop(bench.run(command)));
        bench.engine.debt().measure().orphans
    });
    assert!(debts[0] == 0 && debts[4] > 100, "{debts:?}");
    bench.reap(500);
    assert_eq!(bench.engine.debt().measure().orphans, 0);
}

#[test]
fn space_returns_after_deletion() {
    let mut bench = Bench::new(REAL_NODES);
    bench.push("list", 30_000);
    bench.delete("list");
    assert!(bench.file_bytes() > 3_000_000);
    bench.reap(2000);
    assert!(bench.file_bytes() < 20_000 && bench.engine.store().live_bytes() == 0);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn disk_use_of_a_queue_levels_off() {
    // 10 MB pass through a queue that holds at most 300 KB.
    for backlog in [0, 1000] {
        let mut bench = Bench::new(REAL_NODES);
        bench.push("queue", backlog);
        for round in 0..50 {
            (0..4).for_each(|_| bench.push("queue", 500));
            // Popping everything at once leaves an orphan.
            for count in if round % 2 == 0 { &[2000][..] } else { &[1, 999, 700, 300] } {
                let operation = ListOperation::Pop { side: Side::Left, count: Some(*count) };
                bench.run(ListCommand::One { key: "queue".into(), operation });
            }
            bench.reap(2000);
            let (files, live) = (bench.file_bytes(), bench.engine.store().live_bytes());
            assert!(live <= 130 * backlog as u64 && files < 400_000, "round {round}: {live} bytes of {files}");
        }
    }
}

/// Replaces random members of a sorted set, 16 times as many as it holds. `score` gets a serial and a random number.
fn churn_sorted_set(score: fn(u64, u64) -> u64) {
    const SIZE: u64 = 5000;
    const BATCH: u64 = 100;
    let random = |number: u64| xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes());
    let on_set = |operation| SortedSetCommand::One { key: "set".into(), operation };
    let (mut bench, mut members, mut sizes) = (Bench::new(REAL_NODES), Vec::new(), Vec::new());
    for first in (0..17 * SIZE).step_by(BATCH as usize) {
        let entry = |it| (Double(score(it, random(it)) as f64), Bytes::from(format!("member:{it:09}")));
        let entries: Vec<_> = (first..first + BATCH).map(entry).collect();
        members.extend(entries.iter().map(|(_, member)| member.clone()));
        bench.run(on_set(SortedSetOperation::Add { entries, rule: Rule::ALWAYS, counts_changes: false }));
        let excess =
            (SIZE..members.len() as u64).map(|it| members.swap_remove((random(!(first + it)) % SIZE) as usize));
        bench.run(on_set(SortedSetOperation::Remove(excess.collect())));
        let files = bench.file_bytes();
        sizes.extend(
            (first + BATCH).is_multiple_of(SIZE).then(|| (bench.engine.store().live_bytes() / SIZE, files / SIZE)),
        );
    }
    println!("live and file bytes per member, fresh and after each turnover: {sizes:?}");
    let (fresh, halfway, last) = (sizes[0].0, sizes[8].0, sizes[16].0);
    assert!(last <= halfway + halfway / 20 && last < 2 * fresh && sizes.iter().all(|(_, files)| *files < 3 * fresh));
    assert!(bench.damage().is_empty());
}

#[test]
#[ignore = "slow: takes several seconds"]
fn disk_use_of_a_sorted_set_with_random_scores_levels_off() {
    churn_sorted_set(|_, random| random);
}

/// Nodes never merge, and here no insertion refills an old leaf.
#[test]
#[ignore = "slow: takes several seconds"]
fn disk_use_of_a_sorted_set_with_rising_scores_levels_off() {
    churn_sorted_set(|serial, _| serial);
}
