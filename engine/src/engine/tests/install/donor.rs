//! Which files a donor retains while its checkpoint is being read.

use super::{Replica, donor, receive, receiver, root, sent};
use crate::backup::verify::verify;
use crate::engine::PinnedCheckpoint;
use crate::engine::tests::allocated_bytes;
use crate::env::Disk;
use crate::error::Fault;
use crate::key::SegmentId;
use crate::wal::FrameKind;

fn read_all(pinned: &PinnedCheckpoint) -> Vec<(SegmentId, Vec<u8>)> {
    let read = |(id, length): (SegmentId, u64)| {
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < length {
            bytes.extend(pinned.read(id, bytes.len() as u64, 5000).unwrap());
        }
        assert_eq!(bytes.len() as u64, length);
        (id, bytes)
    };
    pinned.files().into_iter().map(read).collect()
}

fn folders(replica: &Replica) -> Vec<String> {
    replica.names("checkpoints")
}

#[test]
fn pin_retains_only_its_checkpoint_files() {
    let mut donor = donor();
    let pinned = donor.engine.checkpoints().newest_checkpoint().unwrap();
    let (expected, at) = (read_all(&pinned), pinned.manifest().instance);
    let log_start = donor.engine.log_files().start().unwrap();
    for round in 0..3 {
        donor.compact();
        // Write more than one WAL file, so that the earlier ones can be dropped.
        for _ in 0..3 {
            donor.opened.writer.append(FrameKind::Payload, &[&[round; 60_000]]).unwrap();
            donor.opened.writer.flush().unwrap();
        }
        donor.checkpoint();
        assert_eq!(read_all(&pinned), expected);
        let report = verify(&donor.environment, root()).unwrap();
        assert!(report.is_clean() && report.checkpoints.len() == 2, "{report:?}");
    }
    assert!(donor.engine.log_files().start().unwrap() > log_start, "the pin does not retain WAL files");
    let kept: Vec<_> =
        donor.engine.checkpoints().retained_checkpoints().iter().map(|(instance, _)| *instance).collect();
    assert!(kept.len() == 2 && !kept.contains(&at));
    while donor.engine.maintenance().remove_obsolete_file().unwrap() {}
    assert_eq!(folders(&donor).len(), 3, "{:?}", folders(&donor));

    // A transfer completes from the pinned checkpoint, however far the donor has advanced.
    let receiver = receiver(2);
    let mut incoming = receiver.engine.checkpoint_receiver().begin_incoming(sent(pinned.manifest())).unwrap();
    super::pull(&mut incoming, &pinned).unwrap();
    assert_eq!(incoming.finish().unwrap().manifest().digest(), pinned.manifest().digest());

    let taken = allocated_bytes(&donor.engine);
    drop(pinned);
    donor.write(0..1, "one more");
    donor.checkpoint();
    while donor.engine.maintenance().remove_obsolete_file().unwrap() {}
    assert_eq!(folders(&donor).len(), 2, "{:?}", folders(&donor));
    assert!(allocated_bytes(&donor.engine) < taken);
    donor.check("the pin is gone");
}

#[test]
fn replaced_checkpoint_stays_readable_while_pinned() {
    // Nothing is ordered between these checkpoints, so they share an instance. The later ones use newer generations.
    let mut donor = donor();
    let mut pins = Vec::new();
    for _ in 0..3 {
        let pinned = donor.engine.checkpoints().newest_checkpoint().unwrap();
        pins.push((read_all(&pinned), pinned));
        donor.checkpoint();
    }
    donor.compact();
    donor.checkpoint();
    donor.compact();
    donor.checkpoint();
    for (expected, pinned) in &pins {
        assert_eq!(read_all(pinned), *expected);
    }
    assert_eq!(folders(&donor).len(), 5, "{:?}", folders(&donor));
    pins.truncate(1);
    donor.checkpoint();
    assert_eq!(read_all(&pins[0].1), pins[0].0);
    assert_eq!(folders(&donor).len(), 3, "{:?}", folders(&donor));
    drop(pins);
    donor.checkpoint();
    assert_eq!(folders(&donor).len(), 2, "{:?}", folders(&donor));
}

#[test]
fn pinned_checkpoint_is_obsolete_after_restart() {
    let mut donor = donor();
    let pinned = donor.engine.checkpoints().newest_checkpoint().unwrap();
    for _ in 0..2 {
        donor.write(0..1, "more");
        donor.checkpoint();
    }
    assert_eq!(folders(&donor).len(), 3, "{:?}", folders(&donor));
    donor.reopen();
    while donor.engine.maintenance().remove_obsolete_file().unwrap() {}
    assert_eq!(folders(&donor).len(), 2, "{:?}", folders(&donor));
    donor.check("opened again");
    assert!(pinned.read(SegmentId(0), 0, 10).is_err());
}

#[test]
fn reads_are_bounded_and_checked() {
    fn is_send<T: Send + 'static>(_: &T) {}
    let donor = donor();
    let pinned = donor.engine.checkpoints().newest_checkpoint().unwrap();
    is_send(&pinned);
    let (id, length) = pinned.files()[0];
    assert_eq!(pinned.read(id, 0, usize::MAX).unwrap().len() as u64, length.min(1 << 20));
    assert_eq!(pinned.read(id, length - 1, 100).unwrap().len(), 1);
    assert!(pinned.read(id, 0, 0).unwrap().is_empty());
    for (id, offset) in [(id, length), (id, u64::MAX), (SegmentId(3), 0), (SegmentId(u16::MAX), 0)] {
        assert!(matches!(pinned.read(id, offset, 1), Err(Fault::Refused(_))), "{id} {offset}");
    }
    let name = donor.names("checkpoints").pop().unwrap();
    let cut = pinned.manifest().segments[id.index()];
    let path = root().join("checkpoints").join(name).join(format!("{id}.{}.seg", cut.generation));
    let bytes = donor.disk.read(&path, u64::MAX).unwrap();
    donor.disk.remove_file(&path).unwrap();
    donor.disk.open(&path, crate::env::Open::CreateNew).unwrap().write_all_at(&bytes[..5000], 0).unwrap();
    let fault = pinned.read(id, 4000, 2000).unwrap_err();
    assert!(matches!(fault, Fault::Corrupt { .. }), "{fault}");
    assert_eq!(pinned.read(id, 4000, 1000).unwrap().len(), 1000);
    let fault =
        receive(&receiver(2).engine, &donor.engine.checkpoints().newest_checkpoint().unwrap()).map(drop).unwrap_err();
    assert!(matches!(fault, Fault::Corrupt { .. }), "{fault}");
}
