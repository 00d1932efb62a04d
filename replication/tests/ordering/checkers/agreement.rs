//! All replicas execute the same entries at the same instances. Any executed entry may have been acknowledged, so it
//! must be on a majority of disks: in the WAL with its payload, or in a checkpoint.

use crate::disk::Disk;
use skink_engine::position::Instance;
use skink_replication::paxos::{Ballot, Entry};

/// The replicated log, as seen by the first replica to execute each entry.
#[derive(Debug, Default)]
pub struct Agreement {
    /// `None` is a stop sign.
    chosen: Vec<Option<Entry>>,
    digests: Vec<u64>,
}

pub fn digest_after(digest: u64, entry: &Entry) -> u64 {
    let value = match entry {
        Entry::Header(header) => header.id.sequence,
        Entry::Barrier(barrier) => barrier.incarnation ^ u64::from(barrier.replica.get()) << 56,
    };
    (digest ^ value).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(23)
}

impl Agreement {
    pub fn len(&self) -> usize {
        self.chosen.len()
    }

    /// Returns whether `entry` is among the first `count` entries.
    pub fn has_within(&self, count: Instance, entry: &Entry) -> bool {
        self.chosen.iter().take(count.get() as usize).flatten().any(|chosen| chosen == entry)
    }

    /// Appends a stop sign, which leaves the state unchanged.
    pub fn stop_sign(&mut self) {
        self.digests.push(self.digests.last().copied().unwrap_or_default());
        self.chosen.push(None);
    }

    /// Returns the state digest after an executed instance.
    pub fn digest(&self, instance: Instance) -> Option<u64> {
        self.digests.get((instance.get() as usize).checked_sub(1)?).copied()
    }

    /// Checks an entry that a replica executes.
    pub fn executed<'d>(
        &mut self,
        instance: Instance,
        entry: &Entry,
        majority: usize,
        disks: impl Iterator<Item = &'d Disk>,
    ) -> Result<(), String> {
        let at = instance.get() as usize - 1;
        if at == self.chosen.len() {
            let digest = self.digests.last().copied().unwrap_or_default();
            self.digests.push(digest_after(digest, entry));
            self.chosen.push(Some(entry.clone()));
            // A lost disk may have held the entry. Its replacement is exempt until it has a promise.
            let is_held = |disk: &&Disk| {
                disk.is_new && disk.log.promise == Ballot::NONE
                    || disk.log.holds(instance, entry)
                    || disk.checkpoint.is_some_and(|it| it.instance >= instance)
            };
            let disks: Vec<&Disk> = disks.collect();
            let holders = disks.iter().copied().filter(is_held).count();
            if holders < majority {
                let there: Vec<String> = disks.iter().map(|disk| disk.log.describe(instance, entry)).collect();
                return Err(format!("LOSS: {instance} is executed, and on {holders} disks: {there:?}"));
            }
        }
        match self.chosen.get(at) {
            Some(Some(chosen)) if chosen == entry => Ok(()),
            chosen => Err(format!("DIVERGENCE at {instance}: {entry:?}, chosen was {chosen:?}")),
        }
    }

    /// Checks a replica's state digest after an instance.
    pub fn check_state(&self, instance: Instance, digest: u64) -> Result<(), String> {
        let at = instance.get() as usize;
        let expected = if at == 0 { Some(&0) } else { self.digests.get(at - 1) };
        if expected == Some(&digest) { Ok(()) } else { Err(format!("DIVERGENCE of states at {instance}")) }
    }
}
