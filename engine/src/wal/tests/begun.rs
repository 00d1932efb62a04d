//! Asynchronous writes, with and without a writer thread.

use super::{FrameKind, Log, first, scan};
use crate::env::BLOCK;
use crate::env::sim::Faults;

fn log(has_thread: bool) -> Log {
    let mut log = Log::create(1);
    if has_thread {
        log.writer.allow_thread();
    }
    log.writer.append(FrameKind::Payload, &[b"first"]).unwrap();
    log
}

#[test]
fn async_write_is_durable_only_after_wait() {
    for has_thread in [false, true] {
        let mut log = log(has_thread);
        let before = log.writer.durable();
        log.writer.begin_flush().unwrap();
        assert_eq!((log.writer.durable(), log.writer.pending()), (before, BLOCK), "the write is still pending");
        // Cross several file boundaries.
        for _ in 0..20 {
            let position = log.writer.append(FrameKind::Payload, &[&[7; 10_000]]).unwrap();
            assert_eq!(log.writer.durable(), position);
            log.writer.begin_flush().unwrap();
        }
        let end = log.writer.flush().unwrap();
        log.disk.power_cut();
        let found = scan(&super::files(&log.environment), first(), false).unwrap();
        let payloads = found.frames.iter().filter(|frame| frame.kind == FrameKind::Payload);
        assert_eq!((payloads.count(), found.end), (21, end));
    }
}

#[test]
fn async_failure_surfaces_later_and_poisons_wal() {
    for (has_thread, appends) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut log = log(has_thread);
        let before = log.writer.durable();
        log.disk.set_faults(Faults { syncs_until_failure: Some(0), ..Faults::default() });
        log.writer.begin_flush().unwrap();
        let next = if appends { log.writer.append(FrameKind::Payload, &[b"next"]) } else { log.writer.flush() };
        assert!(next.is_err_and(|fault| !fault.is_transient()));
        assert!(log.writer.flush().is_err());
        assert_eq!(log.writer.durable(), before);
    }
}
