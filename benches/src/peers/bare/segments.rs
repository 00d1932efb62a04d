//! Skink's storage engine as the store of a bare member: its log, its segments, write-behind and compaction. There are no checkpoints, so that the
//! log's files are used again at once; and as in a table, writes take effect as they come.

use super::store::Store;
use super::table::sets;
use bytes::Bytes;
use skink_engine::command::{Command, Put, PutMode};
use skink_engine::engine::{Engine, EngineOptions, WriteBehind};
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::evaluate::Context;
use skink_engine::log::{FrameKind, LogWriter};
use skink_engine::position::{Instance, LogPosition};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// As in a replica: commands whose memory is asked for at once, bytes of a log write that goes on while commands are executed, and the time
/// between two looks for work in the background.
const FORESEEN: usize = 16;
const LONG_WRITE: usize = 128 << 10;
const STEP: Duration = Duration::from_millis(50);

pub(super) struct Segments {
    engine: Arc<Engine>,
    log: LogWriter,
    next_log_file: Arc<AtomicU64>,
    last: Instance,
}

impl Segments {
    pub(super) fn create(environment: Environment, folder: &Path, options: EngineOptions) -> Result<Self, Fault> {
        let (engine, mut opened) = Engine::open(environment, &folder.join("engine"), options)?;
        opened.writer.allow_thread();
        let next_log_file = Arc::new(AtomicU64::new(opened.writer.next_file().get()));
        Ok(Self { engine: Arc::new(engine), log: opened.writer, next_log_file, last: Instance::ZERO })
    }

    /// Starts what goes on in the background until the process ends. A fault there ends it.
    pub(super) fn tend(&self, log_file_len: u64) {
        let (engine, next_log_file) = (Arc::clone(&self.engine), Arc::clone(&self.next_log_file));
        repeat(move || {
            let next = next_log_file.load(Ordering::Relaxed);
            engine.log_files().drop_below(LogPosition::new(next - log_file_len))?;
            engine.log_files().prepare(LogPosition::new(next))?;
            Ok(STEP)
        });
        let (engine, mut write_behind) = (Arc::clone(&self.engine), WriteBehind::new(&self.engine));
        repeat(move || {
            let behind = write_behind.go_on(&engine)?;
            let has_worked = engine.maintain_with(behind.disk_is, &|_| ())?;
            Ok(if has_worked { Duration::ZERO } else { behind.again_in.map_or(STEP, |rest| rest.min(STEP)) })
        });
    }
}

/// Does something again and again in a thread of its own, each time after the pause that it answers with.
fn repeat(mut step: impl FnMut() -> Result<Duration, Fault> + Send + 'static) {
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(step().unwrap_or_else(|fault| {
                eprintln!("{fault}");
                std::process::exit(1)
            }));
        }
    });
}

impl Store for Segments {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.log.append(FrameKind::Payload, &[bytes]).map(drop).map_err(io::Error::other)
    }

    fn begin_write(&mut self) -> io::Result<bool> {
        let is_long = self.log.pending() >= LONG_WRITE;
        is_long.then(|| self.log.begin_flush()).transpose().map_err(io::Error::other)?;
        Ok(is_long)
    }

    fn write(&mut self) -> io::Result<()> {
        self.log.flush().map_err(io::Error::other)?;
        self.next_log_file.store(self.log.next_file().get(), Ordering::Relaxed);
        Ok(())
    }

    fn has_state(&self) -> bool {
        true
    }

    fn execute(&mut self, input: &mut Vec<u8>) -> io::Result<()> {
        if input.is_empty() {
            return Ok(());
        }
        let (all, mut commands) = (Bytes::from(std::mem::take(input)), Vec::new());
        let consumed = sets(&all, |key, value| {
            commands.push(Command::Put(Put::new(PutMode::Upsert, all.slice_ref(key), all.slice_ref(value))));
        });
        let max_value_len = self.engine.format().shape.max_value_len as usize;
        for group in commands.chunks(FORESEEN) {
            self.last = self.last.next();
            self.engine.foresee(group.iter());
            for (index, command) in (0..).zip(group) {
                let context = Context { revision: self.last.revision(index), now_ms: 1, max_value_len };
                self.engine.execute(command, context).map_err(io::Error::other)?;
            }
        }
        // The buffer is used again once nothing else holds it.
        drop(commands);
        *input = all.into();
        input.drain(..consumed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{EngineOptions, Path, Segments, Store};
    use crate::peers::bare::table::tests::two_sets_and_a_half;
    use skink_engine::env::sim::environment;

    #[test]
    fn the_last_value_is_in_a_segment_and_half_a_request_waits() {
        let options = EngineOptions { segments: 2, log_file_len: 1 << 20, max_value_len: 1000, identity: None };
        let mut segments = Segments::create(environment(1, 4 << 20).0, Path::new("/"), options).unwrap();
        let mut input = two_sets_and_a_half();
        segments.execute(&mut input).unwrap();
        let value = segments.engine.read(b"k", 1, |stored| stored.unwrap().value.to_vec()).unwrap();
        assert_eq!((&value[..], &input[..]), (&b"other"[..], &b"*3\r\n$3"[..]));
    }
}
