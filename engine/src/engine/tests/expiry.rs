//! The search for expired keys finds all of them, and reads few other records.

use super::{context, expired_keys, options};
use crate::command::family::keyspace::ExpiryRule;
use crate::command::family::list::{ListOperation, Side};
use crate::command::{Action, Command, Expiry, KeyspaceCommand, ListCommand, Put, PutMode};
use crate::engine::{Engine, ExpiredKeys, ExpiryCursor};
use crate::env::Environment;
use crate::env::sim::environment;
use crate::position::{Instance, LogPosition};
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, prop_assert_eq, proptest};
use std::collections::BTreeSet;
use std::path::Path;

const FAR_MS: i64 = 1 << 40;
/// The most records of 56 bytes or more that start in one zone.
const RECORDS_PER_ZONE: usize = 74;

struct Replica {
    environment: Environment,
    engine: Engine,
    wal_end: LogPosition,
    executed: u64,
}

impl Replica {
    fn open(environment: Environment, executed: u64) -> Replica {
        let (engine, opened) = Engine::open(environment.clone(), Path::new("/data"), options()).unwrap();
        (0..engine.store().segment_count()).for_each(|segment| engine.store().install_segment(segment).unwrap());
        Replica { environment, engine, wal_end: opened.writer.end(), executed }
    }

    fn new() -> Replica {
        Replica::open(environment(1, 64 << 20).0, 0)
    }

    fn restart(self) -> Replica {
        let Replica { environment, engine, wal_end, executed } = self;
        let cut = engine.checkpoints().cut(Instance::new(executed + 1).unwrap(), 0, wal_end, Vec::new(), Vec::new());
        engine.checkpoint(&cut.unwrap(), false).unwrap();
        drop(engine);
        Replica::open(environment, executed + 1)
    }

    fn run(&mut self, command: impl Into<Command>) {
        self.executed += 1;
        self.engine.store().execute(&command.into(), context(self.executed)).unwrap();
    }

    fn set(&mut self, key: String, expiry: Expiry) {
        self.run(Put { expiry, ..Put::new(PutMode::Upsert, key, "value") });
    }

    fn compact(&self) {
        let _request = self.engine.maintenance().request_compaction();
        while self.engine.maintenance().maintain(&|_| ()).unwrap() {}
    }

    fn search(&self, now_ms: u64) -> ExpiredKeys {
        self.engine.maintenance().expired_keys(&mut ExpiryCursor::default(), now_ms, |_| true)
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn records_read_per_event_do_not_depend_on_other_keys() {
    for others in [Expiry::Never, Expiry::AtMs(FAR_MS)] {
        let mut replica = Replica::new();
        for number in 0..12_000_u64 {
            replica.set(format!("other:{number}"), others);
            if number % 1000 == 0 {
                replica.set(format!("timer:{number}"), Expiry::AtMs(2000 + number as i64));
            }
        }
        for now_ms in (2000..14_000).step_by(1000) {
            match now_ms {
                5000 => replica.engine.checkpoints().images().refresh_images(0).unwrap(),
                8000 => replica.compact(),
                11_000 => {
                    replica = replica.restart();
                    assert!(replica.search(0).records_read > 1000, "the install has left the records unread");
                    // The deleted timers are due once more.
                    assert_eq!(replica.search(now_ms - 1).keys, []);
                }
                _ => {}
            }
            assert_eq!(replica.search(now_ms - 1).records_read, 0, "at {now_ms}");
            // A sweep may get lost, so the key is found again.
            for found in [replica.search(now_ms), replica.search(now_ms)] {
                assert_eq!(found.keys, [format!("timer:{}", now_ms - 2000).as_str().into()]);
                assert!(found.records_read <= RECORDS_PER_ZONE, "{} at {now_ms}", found.records_read);
            }
            replica.run(KeyspaceCommand::Delete { keys: vec![format!("timer:{}", now_ms - 2000).into()] });
            assert_eq!(replica.search(now_ms).keys, []);
        }
    }
}

#[test]
fn short_searches_take_turns_until_all_keys_are_found() {
    let (mut replica, mut cursor, mut found) = (Replica::new(), ExpiryCursor::default(), BTreeSet::new());
    // Each segment has several steps.
    for number in 0..800 {
        replica
            .run(Put { expiry: Expiry::AtMs(2000), ..Put::new(PutMode::Upsert, format!("{number}"), vec![0; 4096]) });
    }
    for _ in 0..20 {
        let keys = replica.engine.maintenance().expired_keys(&mut cursor, 2000, |_| false).keys;
        assert!(keys.len() <= 64, "{}", keys.len());
        found.extend(keys);
    }
    assert_eq!(found.len(), 800);
}

#[test]
fn read_reports_an_expired_key_once_if_its_event_is_on() {
    let mut replica = Replica::new();
    replica.set("timer".into(), Expiry::AtMs(2000));
    for (flags, expected) in [("E", 0), ("Ex", 1)] {
        replica.run(Action::SetNotifications(flags.parse().unwrap()));
        let store = replica.engine.store();
        assert!(store.read("timer".into(), 2000, |stored| stored.is_none()).unwrap());
        assert_eq!([(); 2].map(|()| store.take_expired_reads(2000).unwrap().count()), [expected, 0]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Covers updates in place, deferred heads, changed and removed expiries, and every way of replacing an index.
    #[test]
    #[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
    fn search_finds_exactly_the_expired_keys(steps in vec((0..40_u8, 0..12_u8, 1990..2020_u64), 1..150)) {
        let mut replica = Replica::new();
        for (kind, key, at_ms) in steps {
            let (key, expiry) = (key.to_string(), if at_ms < 2000 { Expiry::Never } else { Expiry::AtMs(at_ms as i64) });
            match kind {
                0 => replica = replica.restart(),
                1 => replica.compact(),
                2 => replica.engine.checkpoints().images().refresh_images(0).unwrap(),
                3..6 => replica.run(KeyspaceCommand::Delete { keys: vec![key.into()] }),
                6..14 => {
                    let (side, elements) = (Side::Left, vec![vec![0; 300].into()]);
                    let operation = ListOperation::Push { side, elements: elements.into(), only_if_exists: false };
                    replica.run(ListCommand::One { key: key.into(), operation });
                }
                14..22 => replica.run(KeyspaceCommand::SetExpiry { key: key.into(), expiry, rule: ExpiryRule::Always }),
                22..30 => replica.set(key, expiry),
                _ => {
                    let has_expired = |key: &String| {
                        let is_there = |now_ms| replica.engine.store().read(key.as_str().into(), now_ms, |it| it.is_some());
                        is_there(0).unwrap() && !is_there(at_ms).unwrap()
                    };
                    let mut expected: Vec<_> = (0..12).map(|key| key.to_string()).filter(has_expired).collect();
                    let found = expired_keys(&replica.engine, at_ms).into_iter();
                    let mut found: Vec<_> = found.map(|key| key.name.escape_ascii().to_string()).collect();
                    expected.sort();
                    found.sort();
                    prop_assert_eq!(found, expected);
                }
            }
        }
    }
}
