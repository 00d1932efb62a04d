//! Salvage, checked against the state before the damage: whatever differs is listed or counted, and the rest survives.

use super::model::instance;
use crate::backup::verify::verify;
use crate::command::family::delivery::DeliverySlot;
use crate::command::family::list::{ListOperation, Side};
use crate::command::family::script_index::{INDEX_NAME, IndexEntry};
use crate::command::{
    Action, Apply, Command, Context, DatabaseCommand, DeliveryCommand, Head, KeyspaceCommand, ListCommand, Put,
    PutMode, Stored, StringCommand, Transaction, evaluate,
};
use crate::directory::manifest::Manifest;
use crate::directory::{Directory, Stage};
use crate::engine::{
    Among, Engine, EngineOptions, Found, Interrupt, Lineage, RestoreError, RestoreOptions, RestoreSource, Salvage,
    SalvageReport, Unnamed,
};
use crate::env::sim::{self, SimDisk};
use crate::env::{BLOCK, Environment, Open};
use crate::files::{self, page::PAGE_LEN};
use crate::key::{FileId, Generation, Key, KeyBuf, SegmentId, Space};
use crate::position::{LogPosition, Revision};
use crate::segment::{self, Place};
use crate::testing::state::{MapState, Record, Records};
use crate::testing::strategies::{Step, history};
use proptest::prelude::{ProptestConfig, any};
use proptest::proptest;
use proptest::sample::Index;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const TARGET: &str = "/new";
const LOG_FILE_LEN: u64 = 128 << 10;
/// Makes nodes of 32 bytes.
const MAX_VALUE_LEN: usize = 1 << 10;

/// A data directory that is damaged and salvaged again and again.
struct Source {
    environment: Environment,
    disk: SimDisk,
    engine: Arc<Engine>,
    log_end: LogPosition,
    /// The last instance.
    last: usize,
}

/// The result of a salvage.
struct Salvaged {
    report: SalvageReport,
    records: Records,
    scripts: Vec<[u8; 20]>,
    /// The verdict on each space and name, as the list spells them.
    listed: BTreeMap<(String, String), String>,
}

fn options(segments: u16) -> EngineOptions {
    EngineOptions { segments, log_file_len: LOG_FILE_LEN, max_value_len: 16 << 10, ..EngineOptions::default() }
}

fn records_of(engine: &Engine) -> Records {
    let (pinned, mut records) = (engine.store().pin(instance(1), 0), Records::new());
    for segment in 0..engine.store().segment_count() as u16 {
        let mut visit = |_, _, found: Found<'_>| {
            if let Found::Version(it) = found {
                let record = Record::new(it.value_type, it.value.to_vec());
                records.insert(
                    it.key.to_buf(),
                    Record { revision: it.revision, expires_at_ms: it.expires_at_ms, ..record },
                );
            }
        };
        pinned.versions(SegmentId(segment), 0, Among::All, (usize::MAX, usize::MAX), &|_| false, &mut visit).unwrap();
    }
    records
}

/// Returns the records of a key: its own, and those of its nodes.
fn parts<'r>(records: &'r Records, key: &KeyBuf) -> Vec<(&'r KeyBuf, &'r Record)> {
    let Some(own @ (_, Record { value_type, value, .. })) = records.get_key_value(key) else { return Vec::new() };
    let stored = Stored { value_type: *value_type, value, revision: Revision::ZERO, expires_at_ms: 0 };
    let Some(tree) = Head::of(stored).and_then(|head| head.tree) else { return vec![own] };
    let is_part = |key: &KeyBuf| matches!(key.space, Space::NODES | Space::ANCHORS);
    records.iter().filter(|(key, _)| is_part(key) && key.name.starts_with(tree.anchor().name)).chain([own]).collect()
}

fn is_visible(key: &KeyBuf) -> bool {
    !matches!(key.space, Space::NODES | Space::ANCHORS) && key.as_key() != Key::new(Space::SCRIPTS, INDEX_NAME)
}

fn set(key: &str, value: impl Into<Vec<u8>>) -> Command {
    Put::new(PutMode::Upsert, key.to_string(), value.into()).into()
}

fn delete(key: &str) -> Command {
    KeyspaceCommand::Delete { keys: vec![key.to_string().into()] }.into()
}

fn append(key: &str) -> Command {
    StringCommand::Append { key: key.to_string().into(), bytes: "+".into() }.into()
}

fn push(key: &str, count: usize) -> Command {
    let elements = (0..count).map(|number| format!("{key}-element-{number}").into()).collect();
    let operation = ListOperation::Push { side: Side::Right, elements, only_if_exists: false };
    ListCommand::One { key: key.to_string().into(), operation }.into()
}

impl Source {
    fn new(segments: u16) -> Source {
        let (environment, disk, _) = sim::environment(7, 1 << 20);
        let (engine, opened) = Engine::open(environment.clone(), Path::new("/data"), options(segments)).unwrap();
        Source { environment, disk, engine: Arc::new(engine), log_end: opened.writer.end(), last: 0 }
    }

    /// Strings with older versions and tombstones, collections, an orphan, scripts and a delivery. With `has_image`,
    /// an image covers the first two thirds.
    fn varied(has_image: bool) -> Source {
        let mut source = Source::new(2);
        for round in 0..3 {
            for number in (0..90).filter(|number| number % (round + 1) == 0) {
                source.run(set(&format!("key-{number}"), vec![b'a' + round as u8; 10 + number + 8 * round]));
            }
            for number in 0..10 {
                source.run(delete(&format!("key-{}", 9 * number + round)));
                source.run(push(&format!("list-{}", number % 4), 1 + number % 4));
            }
            source.run(delete(&format!("list-{}", round + 1)));
            let (id, index) = ([round as u8; 20], INDEX_NAME.into());
            let entry = IndexEntry { id, len: 8, is_pinned: false }.encode().into();
            source.run(Command::new(Space::SCRIPTS, Put::new(PutMode::Upsert, id.to_vec(), "return 1")));
            source.run(Command::new(Space::SCRIPTS, StringCommand::Append { key: index, bytes: entry }));
            let (keys, slot) = (vec!["list-0".into()], DeliverySlot([round as u8; 16]));
            source.run(DeliveryCommand::Take { keys, is_kept: vec![true], side: Side::Left, slot, names_key: false });
            if has_image && round == 1 {
                source.engine.checkpoints().images().refresh_images(0).unwrap();
                // An update in place would make the images outdated.
                source.engine.store().segments().iter().for_each(|segment| _ = segment.freeze());
            }
        }
        source.checkpoint();
        assert_eq!(source.manifest().images.len(), if has_image { 2 } else { 0 });
        source
    }

    /// Keys of 64 bytes in one segment, each written once.
    fn uniform(count: usize) -> Source {
        let mut source = Source::new(1);
        (0..count).for_each(|number| source.run(set(&format!("key-{number:04}"), format!("val-{number:04}"))));
        source
    }

    fn step(&mut self, command: impl Into<Command>) -> Step {
        self.last += 1;
        let context = Context { revision: instance(self.last).revision(0), now_ms: 0, max_value_len: MAX_VALUE_LEN };
        Step { command: command.into(), context }
    }

    fn run(&mut self, command: impl Into<Command>) {
        let Step { command, context } = self.step(command);
        let reply = self.engine.store().execute(&command, context).unwrap();
        assert!(!reply.is_failure(), "{reply:?}");
    }

    fn checkpoint(&mut self) -> Records {
        self.last += 1;
        let cut = self.engine.checkpoints().cut(instance(self.last), 0, self.log_end, Vec::new(), Vec::new()).unwrap();
        self.engine.checkpoint(&cut, false).unwrap();
        records_of(&self.engine)
    }

    fn manifest(&self) -> Manifest {
        self.engine.checkpoints().newest_checkpoint().unwrap().manifest().clone()
    }

    fn folder(&self) -> PathBuf {
        Manifest::folder(&self.engine.directory().checkpoints(), self.manifest().instance)
    }

    fn path(&self, segment: u16) -> PathBuf {
        let generation = self.manifest().segments[usize::from(segment)].generation;
        self.folder().join(Place::segment_name(SegmentId(segment), generation))
    }

    fn bytes(&self, segment: u16) -> Vec<u8> {
        let bytes = self.environment.disk.read(&self.path(segment), u64::MAX).unwrap();
        bytes[..self.manifest().segments[usize::from(segment)].length as usize].to_vec()
    }

    fn find(&self, text: &str) -> usize {
        self.bytes(0).windows(text.len()).rposition(|window| window == text.as_bytes()).unwrap()
    }

    /// Replaces a file of a checkpoint. The original, which the engine has mapped, loses all its names.
    fn replace(&self, path: &Path, bytes: Option<&[u8]>) {
        let disk = self.environment.disk.as_ref();
        for link in self.disk.paths().iter().filter(|link| link.file_name() == path.file_name()) {
            disk.remove_file(link).unwrap();
        }
        if let Some(bytes) = bytes {
            disk.open(path, Open::CreateNew).unwrap().write_all_at(bytes, 0).unwrap();
        }
    }

    fn damage(&self, segment: u16, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.bytes(segment);
        change(&mut bytes);
        self.replace(&self.path(segment), Some(&bytes));
    }

    fn try_salvage(&self, steps: &[Step]) -> Result<SalvageReport, RestoreError> {
        let source = RestoreSource::open_in(&self.environment, self.engine.directory(), &self.folder())?;
        let mut replay = |engine: &Arc<Engine>, salvage: Option<&mut Salvage>| {
            let salvage = salvage.unwrap();
            steps.iter().try_for_each(|step| salvage.execute(engine, &step.command, step.context))?;
            Ok((0, Vec::new()))
        };
        let lineage = Lineage::Salvaged { instance: instance(1 << 20), rewrite: &mut replay };
        let options = RestoreOptions { log_file_len: Some(LOG_FILE_LEN), is_on_demand: false };
        Ok(source.restore(Path::new(TARGET), options, lineage, &Interrupt::default())?.salvage)
    }

    /// Salvages, replays `steps`, and checks the result against `truth`.
    fn salvage(&self, steps: &[Step], truth: &Records) -> Salvaged {
        let (disk, target) = (self.environment.disk.as_ref(), Path::new(TARGET));
        let report = self.try_salvage(steps).unwrap();
        let damage = verify(&self.environment, target).unwrap().damage;
        assert!(damage.is_empty(), "{damage:?}");
        let (engine, _) = Engine::open(self.environment.clone(), target, options(1)).unwrap();
        let list = report.list.as_ref().map_or(Vec::new(), |list| disk.read(list, u64::MAX).unwrap());
        let mut listed = BTreeMap::new();
        for line in String::from_utf8(list).unwrap().lines().filter(|line| !line.starts_with('#')) {
            let [verdict, space, name, _] = line.split('\t').collect::<Vec<_>>()[..] else { panic!("{line}") };
            assert_eq!(listed.insert((space.to_string(), name.to_string()), verdict.to_string()), None, "{line}");
        }
        let salvaged =
            Salvaged { report, records: records_of(&engine), scripts: engine.store().script_ids().unwrap(), listed };
        drop(engine);
        files::remove_tree(disk, target).unwrap();
        salvaged.check(truth, steps.is_empty());
        salvaged
    }
}

impl Salvaged {
    fn verdict(&self, key: &KeyBuf) -> Option<&str> {
        self.listed.get(&SalvageReport::spell(key.as_key())).map(String::as_str)
    }

    fn with(&self, verdict: &str) -> Vec<&str> {
        self.listed.iter().filter(|(_, it)| *it == verdict).map(|((_, name), _)| name.trim_matches('"')).collect()
    }

    fn check(&self, truth: &Records, is_at_checkpoint: bool) {
        let Salvaged { report, records, .. } = self;
        let mut unnamed = BTreeMap::<Space, u64>::new();
        for key in BTreeSet::from_iter(truth.keys().chain(records.keys()).filter(|key| is_visible(key))) {
            match self.verdict(key) {
                Some(verdict) => assert!(verdict == "doubtful" || !records.contains_key(key), "{key:?} is kept"),
                None if parts(records, key) == parts(truth, key) || report.doubtful_spaces.contains(&key.space) => {}
                None => {
                    assert_eq!(records.get(key), None, "{key:?} is wrong, and is not listed; {:?}", truth.get(key));
                    *unnamed.entry(key.space).or_default() += 1;
                }
            }
        }
        for space in unnamed.keys().chain(report.unnamed.keys()) {
            let Unnamed { at_least, at_most } = report.unnamed.get(space).copied().unwrap_or_default();
            let count = unnamed.get(space).copied().unwrap_or(0);
            assert!(count <= at_most && (count >= at_least || !is_at_checkpoint), "{count} in {space}: {report:?}");
        }
        let counts = [self.with("lost").len() as u64, self.with("doubtful").len() as u64];
        assert_eq!([report.lost, report.doubtful], counts);
        let scripts = records.keys().filter(|key| key.space == Space::SCRIPTS && is_visible(key));
        assert!(scripts.map(|key| &key.name[..]).eq(BTreeSet::from_iter(self.scripts.iter().map(|id| &id[..]))));
    }

    fn assert_complete(&self) {
        assert_eq!(self.report.list, None, "{:?}", self.report);
    }
}

/// Returns the keys that have a record in a range of a segment file.
fn keys_within(file: &[u8], id: FileId, range: &Range<usize>) -> BTreeSet<KeyBuf> {
    let (mut offset, mut keys) = (PAGE_LEN, BTreeSet::new());
    while offset < file.len() {
        let record =
            segment::Record::read(|at, len| file.get(at as usize..at as usize + len), id, offset as u64).unwrap();
        keys.extend((offset < range.end && range.start < record.end() as usize).then(|| record.key.to_buf()));
        offset = record.end() as usize;
    }
    keys
}

/// Applies `change` to each range of the first segment in turn, and passes each result to `expect`.
fn check_each(
    ranges: impl Fn(usize) -> Vec<Range<usize>>,
    change: impl Fn(&mut Vec<u8>, Range<usize>),
    expect: impl Fn(&Salvaged),
) {
    for has_image in [false, true] {
        let source = Source::varied(has_image);
        let (truth, intact) = (records_of(&source.engine), source.bytes(0));
        for range in ranges(intact.len()) {
            println!("{range:?} of {} bytes, image: {has_image}", intact.len());
            let mut bytes = intact.clone();
            change(&mut bytes, range.clone());
            source.replace(&source.path(0), Some(&bytes));
            let (salvaged, hit) =
                (source.salvage(&[], &truth), keys_within(&intact, source.manifest().segments[0].file, &range));
            for key in truth.keys().filter(|key| is_visible(key) && key.space != Space::SCRIPTS) {
                let parts_before = parts(&truth, key);
                if !parts_before.iter().any(|(key, _)| hit.contains(key)) {
                    assert_eq!(parts(&salvaged.records, key), parts_before);
                }
            }
            expect(&salvaged);
        }
    }
}

#[test]
fn flipped_bit_loses_at_most_one_key_and_leaves_no_doubt() {
    let ranges = |len| [3, 20, 2000].into_iter().chain((PAGE_LEN..len).step_by(401)).map(|at| at..at + 1).collect();
    check_each(
        ranges,
        |bytes, range| bytes[range.start] ^= 1 << (range.start % 7),
        |Salvaged { report, .. }| {
            assert!(report.lost <= 1 && report.doubtful == 0 && report.unnamed.is_empty(), "{report:?}");
            assert_eq!(report.damage.len(), 1);
        },
    );
}

#[test]
fn overwritten_range_spares_the_other_keys() {
    let ranges = |len| {
        let short = (PAGE_LEN..len).step_by(1201).map(|at| at..len.min(at + 3 + at % 150));
        (0..len).step_by(BLOCK).map(|at| at..len.min(at + BLOCK)).chain(short).collect()
    };
    check_each(ranges, |bytes, range| bytes[range.clone()].fill(if range.start % 2 == 0 { 0 } else { 0xa5 }), |_| ());
}

#[test]
fn truncation_spares_the_earlier_keys() {
    let ranges = |len| (0..len).step_by(2503).map(|at| at..len).collect();
    check_each(ranges, |bytes, range| bytes.truncate(range.start), |_| ());
}

#[test]
fn any_flipped_bit_in_a_head_or_key_is_corrected() {
    let mut source = Source::uniform(3);
    let (truth, start) = (source.checkpoint(), source.find("key-0001") - 48);
    for byte in start..start + 56 {
        source.damage(0, |bytes| bytes[byte] ^= 1 << (byte % 8));
        source.salvage(&[], &truth).assert_complete();
        source.damage(0, |bytes| bytes[byte] ^= 1 << (byte % 8));
    }
}

#[test]
fn missing_file_is_counted_exactly() {
    let mut source = Source::uniform(50);
    let truth = source.checkpoint();
    source.replace(&source.path(0), None);
    let Salvaged { report, records, .. } = source.salvage(&[], &truth);
    assert!(records.is_empty());
    assert_eq!(report.unlisted(), ["50 keys of database 0 are lost, and their names are unknown"]);
}

#[test]
fn evidence_clears_the_keys_around_a_gap() {
    let zero_record = |source: &Source, text| {
        let start = source.find(text) - 48;
        source.damage(0, |bytes| bytes[start..start + 64].fill(0));
    };
    // The live bytes leave nothing for an outdated record.
    let mut source = Source::uniform(50);
    let truth = source.checkpoint();
    zero_record(&source, "key-0049");
    let salvaged = source.salvage(&[], &truth);
    assert!(salvaged.listed.is_empty() && salvaged.records.len() == 49);

    // The records after a gap prove themselves.
    let mut source = Source::uniform(50);
    let (truth, start) = (source.checkpoint(), source.find("key-0010") - 48);
    source.damage(0, |bytes| bytes[start..start + 640].fill(0));
    let salvaged = source.salvage(&[], &truth);
    assert!(salvaged.listed.is_empty() && salvaged.records.len() == 40);

    // The image tells which key was replaced. Without it, any may have been.
    let mut source = Source::uniform(50);
    source.checkpoint();
    source.run(set("key-0007", "replaced"));
    source.engine.checkpoints().images().refresh_images(0).unwrap();
    let truth = source.checkpoint();
    zero_record(&source, "key-0007");
    let salvaged = source.salvage(&[], &truth);
    assert_eq!((salvaged.with("lost"), salvaged.with("doubtful")), (vec!["key-0007"], vec![]));
    let image = source.path(0).with_extension("idx");
    source.replace(&image, Some(b"not an image"));
    assert_eq!(source.salvage(&[], &truth).with("doubtful").len(), 50);

    // The totals show that the gap held only an older version.
    let mut source = Source::uniform(50);
    source.run(set("key-0007", "a longer value"));
    let truth = source.checkpoint();
    zero_record(&source, "key-0007val");
    source.salvage(&[], &truth).assert_complete();
}

#[test]
fn image_that_disagrees_with_intact_records_is_not_used() {
    let [mut source, mut other] = [Source::uniform(50), Source::uniform(49)];
    other.run(set("another1", "val-0049"));
    let [truth, _] = [&mut source, &mut other].map(|source| {
        source.engine.checkpoints().images().refresh_images(0).unwrap();
        source.checkpoint()
    });
    let image = other.environment.disk.read(&other.path(0).with_extension("idx"), u64::MAX).unwrap();
    source.replace(&source.path(0).with_extension("idx"), Some(&image));
    source.salvage(&[], &truth).assert_complete();
}

#[test]
fn lost_write_makes_its_segment_doubtful() {
    let mut source = Source::uniform(5);
    let old = source.engine.directory().segments().join(Place::segment_name(SegmentId(0), Generation(0)));
    let old = source.environment.disk.read(&old, u64::MAX).unwrap();
    source.run(set("key-0002", "in place"));
    let truth = source.checkpoint();
    source.replace(&source.path(0), Some(&old));
    assert_eq!(source.salvage(&[], &truth).with("doubtful").len(), 5);
}

#[test]
fn other_generation_supplies_good_copies() {
    let mut source = Source::uniform(50);
    source.checkpoint();
    let (old_path, old) = (source.path(0), source.bytes(0));
    source.run(delete("key-0001"));
    source.run(set("key-0002", "replaced"));
    let _request = source.engine.maintenance().request_compaction();
    while source.engine.maintenance().maintain(&|_| ()).unwrap() {}
    let truth = source.checkpoint();
    assert_ne!(source.path(0).file_name(), old_path.file_name());
    source.environment.disk.create_folder(old_path.parent().unwrap()).unwrap();
    source.replace(&old_path, Some(&old));

    let (value, record) = (source.find("val-0010"), source.find("key-0020") - 48);
    source.damage(0, |bytes| {
        bytes[value] ^= 1;
        bytes[record..record + 64].fill(0);
    });
    source.salvage(&[], &truth).assert_complete();
    source.replace(&source.path(0), None);
    assert_eq!(source.salvage(&[], &truth).with("doubtful").len(), 50);
}

#[test]
fn records_inside_a_value_are_never_trusted() {
    let mut forger = Source::new(1);
    forger.run(set("admin", "forged"));
    forger.run(set("key-0001", "forged"));
    forger.run(Command::new(Space::SCRIPTS, Put::new(PutMode::Upsert, vec![1; 20], "forged")));
    forger.checkpoint();
    let forged = forger.bytes(0).split_off(PAGE_LEN);
    for (has_image, zeroed) in [(false, 0..48), (false, 32..48), (true, 0..48)] {
        let mut source = Source::uniform(3);
        source.run(set("the-host", forged.clone()));
        source.run(set("after", "real"));
        if has_image {
            source.engine.checkpoints().images().refresh_images(0).unwrap();
        }
        let (truth, host) = (source.checkpoint(), source.find("the-host") - 48);
        source.damage(0, |bytes| bytes[host..][zeroed.clone()].fill(0));
        let salvaged = source.salvage(&[], &truth);
        for key in ["key-0001", "after"].map(KeyBuf::from) {
            assert_eq!(salvaged.records[&key], truth[&key]);
        }
        assert!(salvaged.scripts.is_empty());
        assert!(!salvaged.records.contains_key(&"admin".into()));
    }
}

#[test]
fn replay_spreads_and_clears_doubt() {
    let mut source = Source::uniform(6);
    source.checkpoint();
    let values = [0, 1, 2, 3, 4].map(|number| source.find(&format!("val-000{number}")));
    let (from, to) = ("key-0001".into(), "copy".into());
    let commands = [
        append("key-0000"),
        KeyspaceCommand::Copy { source: from, destination: to, database: None, replace: true }.into(),
        set("key-0002", "right again"),
        append("key-0002"),
        delete("key-0003"),
        append("key-0005"),
    ];
    let mut truth = MapState::from(records_of(&source.engine));
    let mut steps = commands.map(|command| source.step(command)).to_vec();
    steps.iter().for_each(|step| drop(truth.execute(&step.command, step.context)));
    source.damage(0, |bytes| values.iter().for_each(|at| bytes[*at] ^= 1));
    let salvaged = source.salvage(&steps, truth.entries());
    assert_eq!(salvaged.with("lost"), ["key-0001", "key-0004"]);
    assert_eq!(salvaged.with("doubtful"), ["copy", "key-0000"]);
    steps.push(source.step(DatabaseCommand::FlushAll));
    source.salvage(&steps, &Records::new()).assert_complete();
}

#[test]
fn large_call_on_a_lost_collection_leaves_no_broken_one() {
    let mut source = Source::new(1);
    source.run(push("list", 30));
    let truth = MapState::from(source.checkpoint());
    let element = source.find("list-element-0");
    source.damage(0, |bytes| bytes[element] ^= 1);
    let pop = ListCommand::One { key: "list".into(), operation: ListOperation::Pop { side: Side::Left, count: None } };
    let steps = [as_large_call(&truth, source.step(push("list", 1))), source.step(pop)];
    for (count, verdict) in [(1, "lost"), (2, "doubtful")] {
        let salvaged = source.salvage(&steps[..count], &Records::new());
        assert!(salvaged.records.is_empty() && salvaged.with(verdict) == ["list"], "{:?}", salvaged.report);
    }
}

/// Only the intact state gives `lost` a tree, so the later trees of the transaction get other ids in the salvage. The
/// records of the large call then lead to the nodes of `two`.
#[test]
fn tree_that_may_have_another_id_is_doubtful() {
    let mut source = Source::new(1);
    source.run(set("lost", vec![b'v'; 100]));
    let mut truth = MapState::from(source.checkpoint());
    let value = source.find("vvvv");
    source.damage(0, |bytes| bytes[value] ^= 1);
    let commands = vec![push("before", 30), append("lost"), push("one", 30), push("two", 30), set("plain", "")];
    let transaction = source.step(Transaction { preconditions: Vec::new(), commands, all_or_nothing: false });
    truth.execute(&transaction.command, transaction.context);
    let rename =
        source.step(KeyspaceCommand::Rename { source: "one".into(), destination: "new".into(), replace: true });
    let steps = [transaction, as_large_call(&truth, rename.clone())];
    assert_eq!(source.salvage(&steps[..1], truth.entries()).with("doubtful"), ["lost", "one", "two"]);
    truth.execute(&rename.command, rename.context);
    source.salvage(&steps, truth.entries());
}

#[test]
fn failed_salvage_can_be_repeated() {
    let mut source = Source::uniform(50);
    let (truth, value) = (source.checkpoint(), source.find("val-0010"));
    source.damage(0, |bytes| bytes[value] ^= 1);
    for syncs in 0.. {
        source.disk.set_faults(sim::Faults { syncs_until_full: Some(syncs), ..sim::Faults::default() });
        let result = source.try_salvage(&[]);
        source.disk.set_faults(sim::Faults::default());
        let Err(error) = result else {
            assert!(syncs > 5);
            break;
        };
        let (disk, target) = (source.environment.disk.as_ref(), Directory::at(Path::new(TARGET)));
        assert!(error.is_half_restored || disk.metadata(target.root()).is_err());
        if target.read_format(&source.environment).is_ok_and(|format| format.stage == Stage::Complete) {
            assert!(disk.metadata(&target.salvage_list()).is_ok());
            files::remove_tree(disk, target.root()).unwrap();
        }
        assert_eq!(source.salvage(&[], &truth).with("lost"), ["key-0010"]);
    }
}

/// Replaces a command by the records that it changes in `state`.
fn as_large_call(state: &MapState, Step { command, context }: Step) -> Step {
    let mut effects = evaluate(&crate::testing::plan(&command), state, context).unwrap().effects.to_vec();
    effects.sort_by(|one, other| one.key().cmp(&other.key()));
    let apply = Apply { effects, messages: Vec::new(), flush: command.flush() };
    Step { command: Action::from(apply).into(), context }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn replay_lists_every_key_that_differs(
        steps in history(40..=90),
        (at, len) in (any::<Index>(), 1..300_usize),
        large_calls in any::<(u64, u64)>(),
    ) {
        let (mut source, mut truth) = (Source::new(1), MapState::new());
        let (before, after) = steps.split_at(steps.len() * 2 / 3);
        for Step { command, context } in before {
            source.engine.store().execute(command, *context).unwrap();
            truth.execute(command, *context);
        }
        source.checkpoint();
        let mut replayed = Vec::new();
        for (number, step) in after.iter().enumerate() {
            let is_large = (large_calls.0 & large_calls.1) >> number & 1 == 1;
            replayed.push(if is_large { as_large_call(&truth, step.clone()) } else { step.clone() });
            truth.execute(&step.command, step.context);
        }
        if source.manifest().segment_bytes() > PAGE_LEN as u64 {
            source.damage(0, |bytes| {
                let start = PAGE_LEN + at.index(bytes.len() - PAGE_LEN);
                bytes[start..].iter_mut().take(len).for_each(|byte| *byte = !*byte);
            });
        }
        source.salvage(&replayed, truth.entries());
    }
}
