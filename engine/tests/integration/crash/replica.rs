//! A minimal replica: appends batches to the WAL, acknowledges them once durable, then executes them.
//!
//! Its methods return only fatal faults; a full disk is tolerated.

use super::oracle::{Batch, Header, MAX_VALUE_LEN, Oracle, context};
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use skink_engine::backup::verify::verify;
use skink_engine::command::{Command, Entry, Reply};
use skink_engine::engine::{Cut, Engine, EngineOptions};
use skink_engine::env::sim::{Faults, SimDisk, environment};
use skink_engine::env::{Disk, Environment};
use skink_engine::error::Fault;
use skink_engine::key::{Key, Space};
use skink_engine::position::{Instance, LogPosition};
use skink_engine::testing::model::agree;
use skink_engine::testing::model::entry;
use skink_engine::testing::state::scan_all;
use skink_engine::testing::strategies::databases;
use skink_engine::wal::{BodyReader, FrameKind, LogWriter, MAX_FRAME_OVERHEAD};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};

/// The state that outlives the process.
pub struct Machine {
    pub environment: Environment,
    pub disk: SimDisk,
    options: EngineOptions,
}

/// The process.
pub struct Replica {
    engine: Engine,
    writer: LogWriter,
    instance: Instance,
    time_ms: u64,
    /// Cuts that await their checkpoints, oldest first.
    cuts: VecDeque<Cut>,
    /// The half-open byte range of the last write, unless it was sealed.
    pub last_write: Option<(LogPosition, LogPosition)>,
}

pub fn root() -> &'static Path {
    Path::new("/data")
}

impl Machine {
    pub fn new(seed: u64, random: &mut StdRng) -> Machine {
        let (environment, disk, _) = environment(seed, 8 << 20);
        let segments = random.random_range(1..5);
        let options = EngineOptions {
            segments,
            log_file_len: 128 << 10,
            max_value_len: MAX_VALUE_LEN as u32,
            ..EngineOptions::default()
        };
        Machine { environment, disk, options }
    }

    /// Opens the directory and replays the log.
    pub fn open(&self) -> Result<Replica, Fault> {
        let (engine, opened) = Engine::open(self.environment.clone(), root(), self.options)?;
        let (mut instance, mut time_ms) = (opened.manifest.instance, opened.manifest.time_ms);
        for frame in opened.log.frames.iter().filter(|frame| frame.kind == FrameKind::Ordering) {
            let header: Header = postcard::from_bytes(&frame.body).unwrap();
            let payload = BodyReader::new(engine.log_files()).read(LogPosition::new(header.payload))?;
            let commands: Vec<Command> = postcard::from_bytes(&payload).unwrap();
            instance = instance.next();
            time_ms = header.time_ms;
            assert_eq!(instance.get(), header.instance, "the WAL continues from the checkpoint without gaps");
            for (index, command) in commands.iter().enumerate() {
                engine.store().execute(command, context(instance, index, time_ms))?;
            }
        }
        let writer = opened.writer;
        Ok(Replica { engine, writer, instance, time_ms, cuts: VecDeque::new(), last_write: None })
    }

    /// Returns the total length of all files, in bytes.
    pub fn used(&self) -> u64 {
        self.disk.paths().iter().filter_map(|path| self.disk.metadata(path).ok()).map(|metadata| metadata.len).sum()
    }

    /// Returns all files with their contents.
    pub fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let paths = self.disk.paths().into_iter();
        paths.map(|path| (path.clone(), self.disk.read(&path, u64::MAX).unwrap_or_default())).collect()
    }

    pub fn expect_clean(&self) {
        match verify(&self.environment, root()) {
            Ok(report) => assert!(report.is_clean(), "{:?}", report.damage),
            Err(fault) => panic!("verify: {fault}"),
        }
    }
}

impl Replica {
    pub fn instance(&self) -> Instance {
        self.instance
    }

    /// Appends batches in as few writes as possible, then acknowledges and executes them.
    pub fn submit(&mut self, machine: &Machine, oracle: &mut Oracle, batches: Vec<Batch>) -> Result<(), Fault> {
        let mut acknowledged = Vec::new();
        for batch in batches {
            let payload = postcard::to_vec(&batch.commands).unwrap();
            // A header takes less than 40 bytes.
            let room = self.writer.reserve((payload.len() + 40 + 2 * MAX_FRAME_OVERHEAD) as u64);
            if self.writer.has_closed_write() {
                self.writer.flush()?;
                acknowledged.extend(oracle.acknowledge());
            }
            let appended = room.and_then(|()| self.append(&batch, &payload));
            match appended {
                Ok(()) => oracle.in_flight.push(batch),
                Err(fault) if fault.is_transient() => break,
                Err(fault) => return Err(fault),
            }
        }
        let start = self.writer.durable();
        let end = self.writer.flush()?;
        if end != start {
            self.last_write = Some((start, end));
        }
        acknowledged.extend(oracle.acknowledge());
        for (batch, replies) in acknowledged {
            self.execute(machine, &batch, &replies)?;
        }
        Ok(())
    }

    fn append(&mut self, batch: &Batch, payload: &[u8]) -> Result<(), Fault> {
        let payload = self.writer.append(FrameKind::Payload, &[payload])?.get();
        let header = Header { instance: batch.instance.get(), time_ms: batch.time_ms, payload };
        self.writer.append(FrameKind::Ordering, &[&postcard::to_vec(&header).unwrap()])?;
        Ok(())
    }

    fn execute(&mut self, machine: &Machine, batch: &Batch, replies: &[Reply]) -> Result<(), Fault> {
        for (index, (command, expected)) in batch.commands.iter().zip(replies).enumerate() {
            let reply = match self.engine.store().execute(command, batch.context(index)) {
                // A logged command must be executed: free up space and retry, expecting the same result.
                Err(fault) if fault.is_transient() => {
                    machine.disk.set_faults(Faults::default());
                    self.engine.store().execute(command, batch.context(index))?
                }
                result => result?,
            };
            assert!(agree(expected, &reply), "{command:?}\nexpected {expected:?}\nbut got {reply:?}");
        }
        (self.instance, self.time_ms) = (batch.instance, batch.time_ms);
        Ok(())
    }

    pub fn seal(&mut self) -> Result<(), Fault> {
        tolerate_full(self.writer.seal().map(|_| ()))?;
        if self.writer.buffered_bytes() == 0 {
            self.last_write = None;
        }
        Ok(())
    }

    pub fn prepare_next_file(&self) -> Result<(), Fault> {
        tolerate_full(self.engine.log_files().prepare(self.writer.next_file()))
    }

    pub fn maintain(&self, images: bool) -> Result<(), Fault> {
        for _ in 0..8 {
            match self.engine.maintenance().maintain(&|_| ()) {
                Ok(true) => {}
                Ok(false) => break,
                Err(fault) if fault.is_transient() => break,
                Err(fault) => return Err(fault),
            }
        }
        if images { tolerate_full(self.engine.checkpoints().images().refresh_images(0)) } else { Ok(()) }
    }

    pub fn cut(&mut self) {
        self.cuts.push_back(
            self.engine
                .checkpoints()
                .cut(self.instance, self.time_ms, self.writer.end(), Vec::new(), Vec::new())
                .unwrap(),
        );
    }

    pub fn checkpoint(&mut self) -> Result<(), Fault> {
        match self.cuts.pop_front() {
            Some(cut) => tolerate_full(self.engine.checkpoint(&cut, false).map(|_| ())),
            None => Ok(()),
        }
    }

    /// Shuts down gracefully. Returns `false` if the disk was too full for the final checkpoint.
    pub fn stop(self) -> Result<bool, Fault> {
        tolerate_full(self.engine.checkpoints().images().refresh_images(1000))?;
        let cut = self
            .engine
            .checkpoints()
            .cut(self.instance, self.time_ms, self.writer.end(), Vec::new(), Vec::new())
            .unwrap();
        match self.engine.checkpoint(&cut, true) {
            Ok(_) => Ok(true),
            Err(fault) if fault.is_transient() => Ok(false),
            Err(fault) => Err(fault),
        }
    }

    /// Reads everything in every way and compares it with the model.
    pub fn compare(&self, oracle: &Oracle) -> Result<(), Fault> {
        assert_eq!(self.engine.store().key_count(), oracle.model.entries().len() as u64, "S3");
        databases().into_iter().try_for_each(|database| self.compare_database(oracle, database))
    }

    fn compare_database(&self, oracle: &Oracle, database: Space) -> Result<(), Fault> {
        // At time 0 nothing has expired.
        let (context, records) = (context(self.instance, 0, 0), oracle.model.visible(database, 0));
        let expected: Vec<_> = records.map(|(name, record)| entry(name, record, false, 0)).collect();
        for (read, reply) in oracle.model.read_back(database, 0) {
            assert_eq!(self.engine.store().execute(&read, context)?, reply, "{read:?}");
        }
        assert_eq!(self.engine.store().key_count_in(database), expected.len() as u64, "S3");
        for entry @ Entry { key, .. } in &expected {
            let stored = self
                .engine
                .store()
                .read(Key::new(database, key), 0, |stored| stored.map(|it| it.to_entry(key, false)))?;
            assert_eq!(stored.as_ref(), Some(entry));
        }
        let mut fault = None;
        let mut scanned = scan_all(database, 3, |command| match self.engine.store().execute(command, context) {
            Ok(reply) => reply,
            Err(error) => {
                fault = Some(error);
                Reply::Array(vec![Reply::Bytes("0".into()), Reply::Array(Vec::new())])
            }
        });
        if let Some(fault) = fault {
            return Err(fault);
        }
        scanned.sort();
        let keys: Vec<Bytes> = expected.into_iter().map(|entry| entry.key).collect();
        assert_eq!(scanned, keys);
        Ok(())
    }
}

fn tolerate_full(result: Result<(), Fault>) -> Result<(), Fault> {
    match result {
        Err(fault) if fault.is_transient() => Ok(()),
        result => result,
    }
}
