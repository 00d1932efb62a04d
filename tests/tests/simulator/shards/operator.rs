//! The operator, who keeps starting and cancelling moves, and the faults that are aimed at moves.

use super::NAMES;
use super::groups::Group;
use super::host::Order;
use super::links::Links;
use crate::faults::End;
use crate::plan::MS;
use crate::random::Random;
use crate::world::{Next, World};
use skink_engine::command::{Activity, Step};
use skink_engine::key::slot::SlotSet;
use skink_replication::moves;

/// Until then, the unsharded cluster collects data.
const FIRST_MOVE: u64 = 700 * MS;

pub struct Operator {
    random: Random,
    next_move: u64,
    /// The time of the next cancellation, and its shard.
    next_cancel: Option<(u64, usize)>,
}

fn leader(world: &World) -> Option<usize> {
    world.machines.iter().position(|machine| {
        let status = machine.process.as_ref().map(|process| process.node.status());
        status.is_some_and(|status| status.leader == Some(status.own))
    })
}

impl Operator {
    pub fn new(random: Random) -> Operator {
        Operator { random, next_move: FIRST_MOVE, next_cancel: None }
    }

    /// Does what is due.
    pub fn act(&mut self, shards: &mut [World; 2], now: u64) {
        if let Some((_, source)) = self.next_cancel.take_if(|(time, _)| *time <= now) {
            let at = self.any_machine(&shards[source]);
            if let Some(mover) = shards[source].mover(at) {
                mover.spawn(|host| async move {
                    let result = moves::cancel(&*host).await;
                    host.order(Order::Note(format!("has cancelled: {result:?}")));
                });
            }
        }
        if now < self.next_move {
            return;
        }
        self.next_move = now + self.random.between(5, 40) * MS;
        let is_idle = |world: &World| world.reference.shard().state().ownership().activity == Activity::Idle;
        if !shards.iter().all(is_idle) && !self.random.percent(3) {
            return;
        }
        let source = self.random.below(2) as usize;
        self.start_move(shards, source, now);
        // Both shards may then export at once.
        if self.random.percent(4) {
            self.start_move(shards, 1 - source, now);
        }
    }

    fn any_machine(&mut self, world: &World) -> usize {
        self.random.below(world.machines.len() as u64) as usize
    }

    fn start_move(&mut self, shards: &mut [World; 2], source: usize, now: u64) {
        let world = &mut shards[source];
        let mut groups = Group::among(&world.reference.shard().state().ownership().owned());
        if !self.random.percent(10) {
            groups.retain(|_| self.random.percent(35));
        }
        let slots = groups.iter().fold(SlotSet::default(), |slots, group| slots.union(group.slots()));
        let at = self.any_machine(world);
        let Some(mover) = world.mover(at).filter(|_| !slots.is_empty()) else { return };
        self.next_move = now + 150 * MS;
        mover.spawn(|host| async move {
            let result = moves::start(&*host, slots, NAMES[1 - source]).await;
            host.order(Order::Note(format!("has started to move {groups:?}: {result:?}")));
        });
    }

    /// Reacts to a step that a shard has just decided.
    pub fn on_step(
        &mut self,
        shards: &mut [World; 2],
        links: &mut Links,
        shard: usize,
        step: &Step,
    ) -> Result<(), String> {
        let now = shards[shard].now;
        if matches!(step, Step::Export(_) | Step::Freeze) && self.random.percent(5) {
            self.next_cancel = Some((now + self.random.below(60 * MS), shard));
        }
        let (victim, long) = (self.random.below(2) as usize, self.random.between(100, 700) * MS);
        let world = &mut shards[victim];
        let any = self.any_machine(world);
        let at = leader(world).filter(|_| self.random.percent(70)).unwrap_or(any);
        match self.random.below(200) {
            0..4 if world.machines[at].process.is_some() => world.crash_for_a_while(at)?,
            4 => world.isolate(at, long),
            5 => world.machines[at].paused_until = now + long,
            6 => links.block(victim, now + long),
            7 => (0..2).for_each(|to| links.block(to, now + long)),
            8 | 9 if world.may_lose_disk(at) => world.flip_bit(at),
            10 | 11 if world.may_lose_disk(at) => {
                world.crash(at, End::PowerCut)?;
                world.replace_disk(at);
                world.plan_in(10 * MS, Next::Start(at));
            }
            // The next move may then start behind the back of a replica that still believes that it leads.
            12..40 if *step == Step::Purged => world.machines[at].slow_until = now + long,
            _ => {}
        }
        Ok(())
    }
}
