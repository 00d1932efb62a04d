//! Fault injection for machines, disks and the network.

use crate::plan::MS;
use crate::rebuilds::Votes;
use crate::world::{Next, World};
use skink_engine::env::Disk;
use skink_engine::env::sim::Faults;
use skink_engine::error::Fault;
use skink_engine::wal::{MAX_FRAME_OVERHEAD, damaged};
use std::path::PathBuf;

/// How a process ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// A power cut: writes that were not synced survive only in part.
    PowerCut,
    /// Only the process dies, as with `kill -9`; all its writes survive.
    Killed,
    /// A power cut that also loses recently synced writes.
    Forgotten,
}

impl World {
    /// Sometimes arranges a power cut during startup.
    pub fn before_start(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if self.has_faults && self.random.damage.percent(10) {
            let changes_until_power_cut = Some(self.random.damage.below(40));
            machine.is_faulty = true;
            machine.disk.set_faults(Faults { changes_until_power_cut, ..Faults::default() });
        }
    }

    /// Handles a fatal fault in any thread of a process. Fails the run unless the fault was injected.
    pub fn failed(&mut self, at: usize, fault: &Fault) -> Result<(), String> {
        self.note(|| format!("{at} fails: {fault}"));
        if fault.to_string().contains("is an older copy") && !self.machines[at].has_forgotten {
            return Err(format!("ROLLBACK: {at} has lost nothing, but stops: {fault}"));
        }
        if matches!(fault, Fault::StartAgain(_)) || self.restarts_to_repair(at, fault) {
            self.crash(at, End::Killed)?;
            self.plan_in(MS, Next::Start(at));
            return Ok(());
        }
        let machine = &self.machines[at];
        let is_stuck = machine.process.is_none() && matches!(fault, Fault::Full { action: "catching up in", .. });
        // An interrupted rebuild looks like corruption.
        let is_old = machine.votes == Votes::RolledBack
            && machine.process.is_none()
            && (fault.is_lost_data() || fault.to_string().contains("is an older copy"));
        if machine.votes == Votes::Damaged && fault.is_lost_data() || is_stuck || is_old {
            return self.rebuild_after(at, fault);
        }
        let is_injected = match fault {
            Fault::Io { .. } => machine.is_faulty,
            // The mark for a rollback could not be written.
            Fault::Refused(_) if machine.votes == Votes::RolledBack => {
                machine.is_faulty || machine.full_until > self.now
            }
            // Startup fails on a full disk and is retried.
            Fault::Full { .. } => machine.process.is_none() && machine.full_until > self.now,
            Fault::Incompatible { .. } => self.may_be_outdated(at),
            _ => false,
        };
        // Corruption was detected, so the disk is replaced.
        let is_corruption = machine.is_corrupt && matches!(fault, Fault::Corrupt { .. } | Fault::Refused(_));
        if !is_injected && (!is_corruption || self.plan.damages_segments) {
            return Err(format!("FAULT of {at}: {fault}"));
        }
        self.crash_for_a_while(at)?;
        if is_corruption {
            self.replace_disk(at);
        }
        Ok(())
    }

    /// Crashes the machine's process, if any, and schedules a restart.
    pub fn crash_for_a_while(&mut self, at: usize) -> Result<(), String> {
        let end = if self.random.damage.percent(60) { End::PowerCut } else { End::Killed };
        self.crash(at, end)?;
        let delay = self.random.damage.between(10 * MS, 400 * MS);
        self.plan_in(delay, Next::Start(at));
        Ok(())
    }

    /// Kills the machine's process, if any.
    pub fn end(&mut self, at: usize) -> Result<(), String> {
        self.crash(at, End::Killed)
    }

    pub fn crash(&mut self, at: usize, end: End) -> Result<(), String> {
        self.note(|| format!("{at} ends: {end:?}"));
        for peer in 0..self.machines.len() {
            self.cut(at, peer, 20 * MS);
        }
        self.interrupt_writes(at);
        let machine = &mut self.machines[at];
        machine.end_process();
        let then = machine.ignores_syncs_since.take_if(|_| end != End::Killed || !machine.disk.is_powered());
        if let Some(then) = then.filter(|_| end == End::Forgotten) {
            machine.disk.power_cut_since(then);
        } else if end != End::Killed || !machine.disk.is_powered() {
            machine.disk.power_cut();
        } else {
            machine.disk.kill();
            machine.disk.set_faults(Faults::default());
        }
        machine.is_faulty = false;
        (machine.slow_until, machine.paused_until, machine.full_until) = (0, 0, 0);
        self.connections_closed(at);
        self.abandon_calls(at);
        Ok(())
    }

    /// Returns whether this disk can be lost safely: all members are healthy and caught up.
    pub fn may_lose_disk(&self, at: usize) -> bool {
        if self.machines.iter().any(|machine| machine.is_corrupt)
            || self.plan.damages_votes
            || self.plan.rolls_back
            || self.needs_all_three()
            || self.plan.damages_segments
            || self.plan.disk_size.is_some()
        {
            return false;
        }
        let last = self.reference.last().get();
        let is_whole = |machine: &crate::machine::Machine| {
            let status = machine.process.as_ref().map(|process| process.node.status());
            let is_silent = status.is_none_or(|status| {
                status
                    .replicas
                    .iter()
                    .any(|it| it.replica == status.own && it.role == skink_replication::cluster::status::Role::Silent)
            });
            !is_silent && machine.process.as_ref().is_some_and(|it| it.node.executed().get() + 5 >= last)
        };
        let members = self.members();
        // The others must form a quorum, or the replica can never learn what it may have voted for.
        let can_go_on = members.len() > self.reference.configuration().majority();
        let are_whole = members.iter().all(|member| is_whole(&self.machines[*member]));
        can_go_on && members.contains(&at) && are_whole && members.iter().all(|member| self.can_go_over(*member, at))
    }

    /// Returns whether a member that is still in an older configuration has a quorum there without machine `without`.
    fn can_go_over(&self, member: usize, without: usize) -> bool {
        let node = |at: usize| self.machines[at].process.as_ref().map(|process| &process.node);
        let Some(own) = node(member).map(|node| node.configuration()) else { return false };
        let has_vote = |at: &usize| {
            let role = node(*at).and_then(|node| node.status().own().map(|own| own.role));
            *at != without && role.is_some_and(|role| role != skink_replication::cluster::status::Role::Silent)
        };
        let machines = own.members().iter().map(|replica| usize::from(replica.get()) - 1);
        own.id() == self.reference.configuration().id() || machines.filter(has_vote).count() >= own.majority()
    }

    /// Returns whether all members are ready. Only then may an operator rely on every disk.
    pub fn have_saved_all(&self) -> bool {
        self.members().iter().all(|member| self.machines[*member].process.as_ref().is_some_and(|it| it.node.is_ready()))
    }

    /// Replaces a machine's disk with an empty one.
    pub fn replace_disk(&mut self, at: usize) {
        let plan = self.plan;
        let configuration = self.known_configuration(at).filter(|_| plan.spares > 0);
        self.machines[at].lose_disk(&plan, configuration);
        self.last_loss = Some(self.now);
        self.note(|| format!("{at} has lost its disk"));
    }

    /// Flips one bit in a segment, an index image, a manifest, the catalog or the WAL.
    pub fn flip_bit(&mut self, at: usize) {
        let place = if self.random.damage.percent(40) { self.byte_of_log(at) } else { self.byte_of_state(at) };
        let (Some((path, offset)), bit) = (place, self.random.damage.below(8) as u8) else { return };
        let machine = &mut self.machines[at];
        if machine.disk.flip_bit(&path, offset, bit).is_ok() {
            machine.is_corrupt = true;
            self.note(|| format!("bit {bit} of byte {offset} of {} of {at} is flipped", path.display()));
        }
    }

    fn byte_of_state(&mut self, at: usize) -> Option<(PathBuf, u64)> {
        let disk = &self.machines[at].disk;
        let mut paths = disk.paths();
        let parts = ["/segments/", "/checkpoints/", "/images/", "/catalog"];
        paths.retain(|path| parts.iter().any(|part| path.to_string_lossy().contains(part)));
        let path = paths.get(self.random.damage.below(paths.len().max(1) as u64) as usize)?;
        let len = disk.metadata(path).ok().map(|metadata| metadata.len).filter(|len| *len > 0)?;
        Some((path.clone(), self.random.damage.below(len)))
    }

    /// Picks a byte in the header or body of a payload frame.
    fn byte_of_log(&mut self, at: usize) -> Option<(PathBuf, u64)> {
        let machine = &self.machines[at];
        let positions = machine.log.followed_payloads();
        let position = positions.get(self.random.damage.below(positions.len().max(1) as u64) as usize)?;
        match damaged(machine.process.as_ref()?.engine.log_files(), *position, "") {
            Fault::Corrupt { path, offset, .. } => {
                Some((path, offset + self.random.damage.below(MAX_FRAME_OVERHEAD as u64 + 8)))
            }
            _ => None,
        }
    }

    pub fn fault(&mut self) -> Result<(), String> {
        if !self.has_faults {
            return Ok(());
        }
        let pause = self.random.faults.between(MS, 2 * self.plan.calm_ms * MS);
        self.plan_in(pause, Next::Fault);
        let members = self.machines.len() as u64;
        let (a, b) = (self.random.faults.below(members) as usize, self.random.faults.below(members) as usize);
        let long = MS << self.random.faults.between(3, 10);
        match self.random.faults.below(100) {
            0..14 if a != b => {
                let pause = self.random.damage.between(MS, 200 * MS);
                self.cut(a, b, pause);
            }
            14..24 => self.block(a, b, long),
            24..28 => (0..self.machines.len()).for_each(|to| self.block(a, to, long)),
            28..32 => (0..self.machines.len()).for_each(|from| self.block(from, a, long)),
            32..38 => self.isolate(a, long),
            38..44 => self.machines[a].slow_until = self.now + long / 2,
            44..50 => self.machines[a].paused_until = self.now + long / 2,
            50..66 if self.machines[a].process.is_some() => self.crash_for_a_while(a)?,
            66..70 => {
                // A cluster-wide power failure, which may also destroy one disk.
                let lost = (long > 60 * MS && self.may_lose_disk(a) && self.have_saved_all()).then_some(a);
                for at in 0..self.machines.len() {
                    self.crash(at, End::PowerCut)?;
                    if lost == Some(at) {
                        self.replace_disk(at);
                    }
                    let delay = self.random.damage.between(10 * MS, 100 * MS);
                    self.plan_in(delay, Next::Start(at));
                }
            }
            70..75 if self.may_lose_disk(a) => {
                self.crash(a, End::PowerCut)?;
                self.replace_disk(a);
                let delay = self.random.damage.between(10 * MS, 2 * long);
                self.plan_in(delay, Next::Start(a));
            }
            75..81 => self.disk_fails_soon(a),
            81..86 if self.plan.disk_size.is_none() => self.fill_disk(a, long),
            86..92 => {
                let ahead = self.random.damage.between(0, 20_000) as i64 - 10_000;
                // Slots move only between shards whose clocks differ by less than 2 s.
                let ahead = if self.plan.shard.is_some() { self.plan.clock_offset_ms + ahead / 25 } else { ahead };
                // Only a majority of the clocks moves the log's time.
                let machines = if self.random.damage.percent(30) { &self.machines[..] } else { &self.machines[a..=a] };
                machines.iter().for_each(|machine| machine.clock.jump(ahead));
            }
            // Corruption would prevent lost synced writes from ever being injected.
            92..96 if !self.plan.loses_syncs && self.may_lose_disk(a) && !self.may_soon_be_two() => self.flip_bit(a),
            96.. => self.begin_shutdown(a),
            _ => {}
        }
        Ok(())
    }

    /// Partitions a machine from all others for `long` microseconds.
    pub fn isolate(&mut self, at: usize, long: u64) {
        for other in 0..self.machines.len() {
            self.block(at, other, long);
            self.block(other, at, long);
        }
    }

    /// Partitions the leader for long enough that a successor commits writes. A pause delays its own timeouts.
    pub fn isolate_leader(&mut self) {
        const DURATION: u64 = 900 * MS;
        if !self.has_faults {
            return;
        }
        let leader = self.machines.iter().position(|machine| {
            let status = machine.process.as_ref().map(|process| process.node.status());
            status.is_some_and(|status| status.leader == Some(status.own))
        });
        let Some(leader) = leader else { return self.plan_in(50 * MS, Next::IsolateLeader) };
        self.isolate(leader, DURATION);
        self.machines[leader].paused_until = self.now + self.random.damage.below(DURATION / 2);
        self.isolated_leader = Some((leader, self.now + DURATION));
    }

    /// Returns the isolated leader, while it runs and its partition lasts.
    pub fn stale_leader(&self) -> Option<usize> {
        let (at, until) = self.isolated_leader?;
        (self.now < until && self.machines[at].process.is_some()).then_some(at)
    }

    /// Arranges a power cut or a sync failure after a few more disk operations.
    fn disk_fails_soon(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if machine.process.is_none() || machine.full_until > self.now {
            return;
        }
        let faults = if self.random.damage.percent(60) {
            Faults { changes_until_power_cut: Some(self.random.damage.below(200)), ..Faults::default() }
        } else {
            Faults { syncs_until_failure: Some(self.random.damage.below(60)), ..Faults::default() }
        };
        machine.is_faulty = true;
        machine.disk.set_faults(faults);
    }

    /// Makes the disk nearly full for `long` microseconds.
    fn fill_disk(&mut self, at: usize, long: u64) {
        let room = self.random.damage.below(600 << 10);
        let machine = &mut self.machines[at];
        if machine.process.is_none() || machine.is_faulty || machine.full_until > self.now {
            return;
        }
        // With unlimited capacity, the free space reveals the space used.
        let free = machine.disk.free_bytes(crate::machine::root()).unwrap_or_default();
        let capacity = u64::MAX - free + room;
        machine.disk.set_faults(Faults { capacity, ..Faults::default() });
        machine.full_until = self.now + long;
        self.note(|| format!("the disk of {at} has {room} bytes left"));
        self.plan_in(long, Next::Room(at));
    }

    /// Removes the disk's capacity limit.
    pub fn ensure_capacity(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if machine.full_until != 0 && !machine.is_faulty {
            machine.full_until = 0;
            machine.disk.set_faults(Faults::default());
        }
    }
}
