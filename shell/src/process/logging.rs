//! Output of the server process, which never blocks the thread that produces it.
//!
//! ```text
//! log lines, panics, fatal errors --> bounded queue --> writer thread --> stderr
//!                                       '-- full: the line is dropped and counted; the count is logged once stderr drains
//! ```
//!
//! `tracing_appender::non_blocking` does not fit: it bounds lines rather than bytes, cannot flush except by shutting
//! down, and reports a failed shutdown on stdout, which may be the same blocked pipe.

use crate::config::settings::{LogFormat, LogLevel};
use parking_lot::{Condvar, Mutex};
use skink_server::LogControl;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, reload};

/// Bytes that may wait for the writer: several thousand lines.
const CAPACITY: usize = 1 << 20;
/// How long the process waits for blocked output before it goes on, or exits, without it.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before retrying a non-blocking descriptor that was full.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// Bytes queued or being written.
    bytes: usize,
    /// Lines ever queued.
    queued: u64,
    /// Those of them that were written, or failed to be.
    finished: u64,
}

/// A bounded queue of lines, drained by a thread of its own.
#[derive(Default)]
pub struct LogQueue {
    format: LogFormat,
    state: Mutex<State>,
    line_queued: Condvar,
    line_finished: Condvar,
    dropped: Arc<AtomicU64>,
}

impl LogQueue {
    /// Starts the thread that writes to `output` for the rest of the process's life.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(output: impl Write + Send + 'static, format: LogFormat) -> io::Result<Arc<LogQueue>> {
        let queue = Arc::new(LogQueue { format, ..LogQueue::default() });
        let drained = Arc::clone(&queue);
        std::thread::Builder::new().name("stderr".into()).spawn(move || drained.drain_into(output))?;
        Ok(queue)
    }

    /// Returns the counter of lines dropped because the queue was full or the write failed.
    pub fn dropped(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.dropped)
    }

    /// Queues the reason why the process exits, even if the queue is full.
    pub fn push_final(&self, text: String) {
        self.push(error_lines(self.format, text).into_bytes(), usize::MAX);
    }

    /// Waits until the lines queued so far are written, or the timeout passes.
    pub fn flush(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let mut state = self.state.lock();
        let target = state.queued;
        self.line_finished.wait_while_until(&mut state, |state| state.finished < target, deadline);
    }

    fn push(&self, line: Vec<u8>, capacity: usize) {
        let mut state = self.state.lock();
        if state.bytes + line.len() > capacity {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        state.bytes += line.len();
        state.queued += 1;
        state.lines.push_back(line);
        self.line_queued.notify_one();
    }

    fn drain_into(&self, mut output: impl Write) {
        let mut reported = 0;
        loop {
            let mut state = self.state.lock();
            let Some(line) = state.lines.pop_front() else {
                self.line_queued.wait(&mut state);
                continue;
            };
            drop(state);
            let is_written = write_line(&mut output, &line).is_ok();
            let dropped = self.dropped.fetch_add(u64::from(!is_written), Ordering::Relaxed);
            let mut state = self.state.lock();
            state.bytes -= line.len();
            state.finished += 1;
            let has_capacity = state.bytes <= CAPACITY / 2;
            drop(state);
            self.line_finished.notify_all();
            if is_written && has_capacity && dropped > reported {
                tracing::warn!("dropped {} log lines because stderr was blocked or failing", dropped - reported);
                reported = dropped;
            }
        }
    }
}

/// The subscriber formats each event into a buffer and writes that in one call.
impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec(), CAPACITY);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Like `write_all`, but also waits for a descriptor that was inherited in non-blocking mode.
fn write_line(output: &mut impl Write, mut line: &[u8]) -> io::Result<()> {
    while !line.is_empty() {
        match output.write(line) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => line = &line[written..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(RETRY_INTERVAL),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Formats a fatal error or a panic, which is written at every log level. In JSON, it looks like any other event.
pub fn error_lines(format: LogFormat, text: String) -> String {
    match format {
        LogFormat::Text => text,
        LogFormat::Json => {
            let timestamp = humantime::format_rfc3339_micros(SystemTime::now().max(SystemTime::UNIX_EPOCH));
            let message = serde_json::Value::from(text.strip_prefix("error: ").unwrap_or(&text).trim_end());
            format!("{{\"timestamp\":\"{timestamp}\",\"level\":\"ERROR\",\"message\":{message}}}\n")
        }
    }
}

/// The filter of the installed subscriber.
#[derive(Debug)]
struct Filter(reload::Handle<EnvFilter, Registry>);

impl LogControl for Filter {
    fn level(&self) -> String {
        self.0.with_current(EnvFilter::to_string).unwrap_or_default()
    }

    fn set_level(&self, level: LevelFilter) {
        // This fails only if another subscriber is in use.
        let _ = self.0.reload(EnvFilter::new(level.to_string()));
    }
}

/// Sends log events to `writer`, one per line. The filter is `level` if given, then `RUST_LOG`, then `info`.
pub fn subscribe(
    level: Option<LogLevel>,
    format: LogFormat,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
) -> Arc<dyn LogControl> {
    let filter = match level {
        Some(level) => EnvFilter::new(level.directive()),
        None => EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info")),
    };
    let (filter, handle) = reload::Layer::new(filter);
    let registry = Registry::default().with(filter);
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        // Otherwise a failed write would be reported on the same broken stderr, and panic.
        .log_internal_errors(false);
    // This fails only if a subscriber is already installed, which then stays in use.
    let _ = match format {
        LogFormat::Text => registry.with(lines.compact().with_ansi(io::stderr().is_terminal())).try_init(),
        // The module's key, `target`, would collide with an event's field of that name.
        LogFormat::Json => registry.with(lines.json().flatten_event(true).with_target(false)).try_init(),
    };
    Arc::new(Filter(handle))
}

/// Sends panic messages through the queue. The default hook would block on stderr, and the failed replica would never
/// stop.
pub fn capture_panics(queue: &Arc<LogQueue>) {
    let queue = Arc::clone(queue);
    std::panic::set_hook(Box::new(move |panic| {
        let mut text = format!("thread '{}' {panic}\n", std::thread::current().name().unwrap_or_default());
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text.push_str(&format!("stack backtrace:\n{backtrace}"));
        }
        // Panics get extra capacity, but still a bound: each connection can panic.
        queue.push(error_lines(queue.format, text).into_bytes(), 2 * CAPACITY);
        // The panic may abort the process.
        queue.flush(FLUSH_TIMEOUT);
    }));
}

/// Writes a line to stdout. If stdout is blocked, this returns after [`FLUSH_TIMEOUT`] and the line follows when it
/// drains.
pub fn print_line(line: String) {
    let (done, finished) = mpsc::channel::<()>();
    let write = move || {
        // A closed stdout has no reader to inform.
        let _ = writeln!(io::stdout(), "{line}");
        drop(done);
    };
    match std::thread::Builder::new().name("stdout".into()).spawn(write) {
        Ok(_) => drop(finished.recv_timeout(FLUSH_TIMEOUT)),
        Err(error) => tracing::warn!("cannot start a thread to write to stdout: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::{CAPACITY, Duration, LogFormat, LogQueue, Ordering, Write};
    use std::io::{BufRead, BufReader, Read};

    #[test]
    fn panic_is_one_json_line() {
        let (reader, writer) = std::io::pipe().unwrap();
        let previous = std::panic::take_hook();
        super::capture_panics(&LogQueue::start(writer, LogFormat::Json).unwrap());
        std::thread::spawn(|| panic!("first\n\"second\"")).join().unwrap_err();
        std::panic::set_hook(previous);
        let line = BufReader::new(reader).lines().next().unwrap().unwrap();
        let event: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert!(
            event["level"] == "ERROR" && event["message"].as_str().unwrap().contains("first\n\"second\""),
            "{line}"
        );
    }

    #[test]
    fn blocked_output_drops_lines_but_keeps_final_message() {
        let (mut reader, writer) = std::io::pipe().unwrap();
        let queue = LogQueue::start(writer, LogFormat::Text).unwrap();
        let (line, lines) = ([b'x'; 1024], 3 * CAPACITY / 1024);
        (0..lines).for_each(|_| (&*queue).write_all(&line).unwrap());
        queue.push_final("the end".into());
        queue.flush(Duration::from_millis(10));
        let dropped = queue.dropped().load(Ordering::Relaxed) as usize;
        assert!(dropped > 0 && lines - dropped >= CAPACITY / 1024, "{dropped}");
        let mut written = vec![0; (lines - dropped) * 1024 + 7];
        reader.read_exact(&mut written).unwrap();
        assert!(written.ends_with(b"xthe end"));
    }

    #[test]
    fn closed_output_counts_lines_as_dropped() {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let queue = LogQueue::start(writer, LogFormat::Text).unwrap();
        (0..3).for_each(|_| (&*queue).write_all(b"line\n").unwrap());
        queue.flush(Duration::from_secs(60));
        assert_eq!(queue.dropped().load(Ordering::Relaxed), 3);
    }
}
