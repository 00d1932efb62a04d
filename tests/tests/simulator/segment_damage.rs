//! Runs in which files are corrupted, truncated and deleted, or meet [other errors](crate::disk_errors), and nobody
//! helps. The files are all those that a replica can repair without a [rebuild](crate::rebuilds).
//!
//! One replica at a time is damaged, beside all the usual faults and preferably during a hand-off, a repair or a
//! checkpoint. Afterwards, all replicas are damaged at once, in different segments. No answer may ever be wrong, and
//! the cluster must become healthy by itself, as long as two replicas have a checkpoint of the same instance.

use crate::campaign::number;
use crate::disk_errors::DiskError;
use crate::plan::{MS, Plan};
use crate::process::Process;
use crate::world::{Next, World};
use skink_engine::directory::manifest::Manifest;
use skink_engine::env::{Disk, Open};
use skink_engine::error::Fault;
use skink_engine::key::SegmentId;
use skink_replication::paxos::Rules;
use skink_replication::repair_log::{MAX_INCIDENTS, RepairKind};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

/// The bytes that a zeroed block has.
const SECTOR: usize = 512;
/// Time for the cluster to become healthy, in milliseconds. Some plans hand off one key per tick.
const HEALING_MS: u64 = 40_000;

/// What has happened in some runs.
#[derive(Debug, Default)]
struct Seen {
    segment_repairs: u64,
    /// Parts of segments that were sent from checkpoints.
    copied_parts: u64,
    during_handoff: u64,
    during_repair: u64,
    during_checkpoint: u64,
    /// Damage to `FORMAT`, the catalog, the watermark or an index of the WAL.
    small_files: u64,
}

fn is_in_handoff(process: &Process) -> bool {
    process.node.handoff().is_some_and(|handoff| !handoff.is_done)
}

impl World {
    /// Passes a fatal fault to the node, as the runtime does. Returns whether the next start will repair its cause.
    pub fn restarts_to_repair(&mut self, at: usize, fault: &Fault) -> bool {
        let machine = &mut self.machines[at];
        let Some(process) = &mut machine.process else { return false };
        let fault = match fault {
            Fault::Corrupt { path, offset, what, .. } => Fault::corrupt(path, *offset, what),
            Fault::Io { path, source, .. } if source.kind() == io::ErrorKind::NotFound => {
                Fault::io("opening", path)(source.kind().into())
            }
            Fault::Io { .. } if fault.is_lost_data() => crate::rebuilds::copy_of(fault),
            _ => return false,
        };
        match process.node.on_fatal(fault) {
            Fault::StartAgain(_) => true,
            // The disk is full or has lost power. A supervisor restarts the process, which finds the damage again.
            Fault::Refused(_) => self.plan.damages_segments && (machine.is_faulty || machine.full_until > self.now),
            _ => false,
        }
    }

    /// Damages one of a machine's files whose name has this prefix and one of these extensions.
    fn damage_file(&mut self, at: usize, prefix: &str, extensions: &[&str]) -> Result<(), String> {
        let disk = self.machines[at].disk.clone();
        let is_meant = |path: &PathBuf| {
            let name = path.file_name().unwrap().to_string_lossy();
            name.starts_with(prefix) && extensions.iter().any(|extension| name.ends_with(extension))
        };
        let paths: Vec<PathBuf> = disk.paths().into_iter().filter(is_meant).collect();
        let Some(path) = paths.get(self.random.damage.below(paths.len().max(1) as u64) as usize) else { return Ok(()) };
        let bytes = disk.read(path, u64::MAX).unwrap_or_default();
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return Ok(()) };
        // Most of a small file is the padding of its header.
        let first = if last > 4096 && self.random.damage.percent(90) { 4096 } else { 0 };
        let (offset, kind) = (self.random.damage.between(first, last as u64), self.random.damage.below(18));
        self.machines[at].is_corrupt = true;
        self.note(|| format!("damage {kind} at {offset} of {} of {at}", path.display()));
        // An operation fails if the disk has lost power.
        match kind {
            0..5 => drop(disk.flip_bit(path, offset, self.random.damage.below(8) as u8)),
            5..8 => {
                for (offset, byte) in bytes.iter().enumerate().skip(offset as usize / SECTOR * SECTOR).take(SECTOR) {
                    (0..8)
                        .filter(|bit| byte >> bit & 1 == 1)
                        .for_each(|bit| drop(disk.flip_bit(path, offset as u64, bit)));
                }
            }
            8 => {
                // Truncating a mapped file ends the process.
                self.end(at)?;
                let _ = disk.open(path, Open::ReadWrite).and_then(|file| file.truncate(offset).and(file.sync_data()));
                self.plan_in(10 * MS, Next::Start(at));
            }
            10.. => {
                let (machine, random) = (&self.machines[at], &mut self.random.damage);
                let error = DiskError::any(random);
                let overwritten = machine.overwritten_block(path, random).filter(|_| error == DiskError::LostWrite);
                let _ = machine.inject(error, path, overwritten.unwrap_or(offset), random);
                self.note(|| format!("{error:?}, at {overwritten:?}"));
                if error == DiskError::ReadError && extensions.contains(&"seg") {
                    self.end(at)?;
                    let _ = self.machines[at].mark_unreadable(path);
                    self.plan_in(10 * MS, Next::Start(at));
                }
            }
            9 => {
                for link in paths.iter().filter(|link| link.file_name() == path.file_name()) {
                    let _ = disk.remove_file(link).and_then(|()| disk.sync_folder(link.parent().unwrap()));
                }
            }
        }
        Ok(())
    }

    /// Scrubs a machine's segments. Returns whether it is ready, and neither its state nor its checkpoint is damaged.
    fn scrub(&mut self, at: usize) -> bool {
        let Some(process) = self.machines[at].process.as_mut().filter(|it| it.node.is_ready()) else { return false };
        let (store, checkpoints) = (process.engine.store(), process.engine.checkpoints());
        let verify = |segment: usize| {
            store.install_segment(segment).and_then(|()| store.scrub(segment))?;
            checkpoints.verify_segment(checkpoints.last_checkpoint(), SegmentId(segment as u16))
        };
        let Err(fault) = (0..store.segment_count()).try_for_each(verify) else { return true };
        process.node.on_corruption(fault);
        false
    }

    fn await_healthy(&mut self) -> Result<(), String> {
        for _ in 0..HEALING_MS / 100 {
            self.run_for(100)?;
            if (0..self.machines.len()).filter(|at| !self.scrub(*at)).count() == 0 {
                self.machines.iter_mut().for_each(|machine| machine.is_corrupt = false);
                return Ok(());
            }
        }
        let states =
            self.machines.iter().map(|it| it.process.as_ref().map(|it| (it.node.corruption(), it.node.status())));
        Err(format!("STUCK: the cluster has not repaired itself: {:?}", states.collect::<Vec<_>>()))
    }

    /// Damages one replica at a time during the fault phase.
    fn damage_single_replicas(&mut self, seen: &mut Seen) -> Result<(), String> {
        let members = self.machines.len();
        // The last incident of each disk is left for the next phase.
        let (mut victim, mut incidents) = (self.plan.seed as usize % members, vec![1; members]);
        for step in 0..self.plan.faulty_ms / 5 {
            if step % 40 == 0 {
                self.machines[victim].remember_files();
            }
            self.run_for(5)?;
            let process = self.machines[victim].process.as_ref();
            let is_repairing = process.is_some_and(|it| it.engine.checkpoints().is_damaged());
            let (is_receiving, is_saving) =
                (process.is_some_and(is_in_handoff), process.is_some_and(|it| !it.jobs.is_empty()));
            let odds = if is_receiving || is_saving { 30 } else { 150 };
            if self.random.damage.below(odds) == 0 && incidents[victim] < MAX_INCIDENTS {
                incidents[victim] += 1;
                seen.during_repair += u64::from(is_repairing);
                seen.during_handoff += u64::from(is_receiving && !is_repairing);
                seen.during_checkpoint += u64::from(is_saving);
                self.damage_file(victim, "", &["seg", "idx"])?;
            } else if self.random.damage.below(100) == 0 && self.machines[victim].process.is_some() {
                // Only a start reads these files. It has also repaired whichever copy was damaged before.
                seen.small_files += 1;
                self.crash_for_a_while(victim)?;
                let name = ["FORMAT", "facts", "watermark", ""][self.random.damage.below(4) as usize];
                self.damage_file(victim, name, if name.is_empty() { &["out"] } else { &[""] })?;
            } else if self.random.damage.below(100) == 0 && self.scrub(victim) && self.have_saved_all() {
                victim = (victim + 1) % members;
            }
        }
        Ok(())
    }

    /// Damages a segment. In half of the runs execution meets that at once, so that no replica can be a donor.
    fn damage_segment(&mut self, at: usize, segment: usize) -> Result<(), String> {
        self.damage_file(at, &format!("{segment:04}."), &["seg"])?;
        let Some(process) = self.machines[at].process.as_ref().filter(|_| self.plan.seed % 4 < 2) else {
            return Ok(());
        };
        let checkpoints = process.engine.checkpoints();
        let verified = checkpoints.verify_segment(checkpoints.last_checkpoint(), SegmentId(segment as u16));
        verified.or_else(|fault| self.failed(at, &fault))
    }

    /// Damages another segment at each replica, as soon as all have the same checkpoint.
    fn damage_all_replicas(&mut self) -> Result<(), String> {
        let newest = |world: &World, at: usize| {
            let process = world.machines[at].process.as_ref().filter(|it| it.node.is_ready() && it.jobs.is_empty());
            process.map(|it| it.engine.checkpoints().last_checkpoint())
        };
        for _ in 0..HEALING_MS / 10 {
            if (0..self.machines.len()).all(|at| newest(self, at).is_some() && newest(self, at) == newest(self, 0)) {
                return (0..self.machines.len()).try_for_each(|at| self.damage_segment(at, at % 4));
            }
            self.run_for(10)?;
        }
        Err("STUCK: the replicas never share their newest checkpoint".into())
    }

    fn are_all_corrupt(&self) -> bool {
        self.machines.iter().all(|machine| machine.process.as_ref().is_some_and(|it| it.node.corruption().is_some()))
    }

    /// Returns whether any two replicas have a checkpoint of the same instance.
    fn share_a_checkpoint(&self) -> bool {
        let folders = self.machines.iter().flat_map(|machine| machine.disk.list("/data/checkpoints".as_ref()).unwrap());
        let mut seen = BTreeSet::new();
        folders.filter_map(|name| Manifest::instance_of_name(&name)).any(|instance| !seen.insert(instance))
    }

    fn run_with_segment_damage(&mut self, seen: &mut Seen) -> Result<(), String> {
        self.damage_single_replicas(seen)?;
        self.heal()?;
        self.await_healthy()?;
        self.damage_all_replicas()?;
        match self.await_healthy() {
            // The replicas have met their damage one after the other, and each has retired the checkpoints of those
            // before it. No donor is left then, and a segment can be copied only between equal checkpoints.
            Err(what) if what.starts_with("STUCK") && self.are_all_corrupt() && !self.share_a_checkpoint() => {
                return Ok(());
            }
            result => result?,
        }
        let nodes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        seen.segment_repairs += nodes.map(|it| it.node.repairs().count(RepairKind::Segment)).sum::<u64>();
        seen.copied_parts += self.copied_parts;
        // Checkpoints that no restart would use may still be damaged.
        self.plan.faulty_ms = 0;
        self.run()
    }
}

#[test]
#[ignore = "slow: simulates several seeds"]
fn clusters_repair_damaged_segments_by_themselves() {
    /// This seed has caused damage during a repair, which few do.
    const KNOWN_SEED: u64 = 16;
    let (first, mut seen) = (number("SKINK_SIM_FIRST"), Seen::default());
    let seeds = first.is_none().then_some(KNOWN_SEED).into_iter().chain(first.unwrap_or(1)..);
    let plans = seeds.map(|seed| Plan::of_seed(seed, Rules::default(), None));
    let plans = plans.filter(|plan| plan.members > 1 && plan.spares == 0 && !plan.loses_syncs);
    let count = number("SKINK_SIM_COUNT");
    for (runs, plan) in (1..=count.unwrap_or(100)).zip(plans) {
        let mut world = World::new(Plan { damages_segments: true, faulty_ms: 3000, ..plan });
        let path = std::env::var_os("SKINK_SIM_TRACE");
        world.trace = path.as_ref().map(|_| String::new());
        let result = world.run_with_segment_damage(&mut seen);
        path.into_iter().for_each(|path| std::fs::write(path, world.trace.take().unwrap()).unwrap());
        result.unwrap_or_else(|what| panic!("{what}\nreproduce: SKINK_SIM_FIRST={} SKINK_SIM_COUNT=1", plan.seed));
        println!("seed {}: {seen:?}", plan.seed);
        let is_covered = ![seen.segment_repairs, seen.copied_parts, seen.small_files].contains(&0)
            && ![seen.during_handoff, seen.during_repair, seen.during_checkpoint].contains(&0);
        if count.is_none() && runs >= 4 && is_covered {
            return;
        }
    }
    assert!(count.is_some(), "every kind of event must occur: {seen:?}");
}
