//! Two clusters on one clock. Each runs its own event loop for a millisecond, and then they exchange messages.

use super::coverage::Coverage;
use super::host::Order;
use super::links::{Links, Message};
use super::operator::Operator;
use crate::checkers::{c1, c2, c3, c4, jobs, settled, t4};
use crate::history::History;
use crate::plan::{MS, Plan};
use crate::random::Random;
use crate::world::World;
use skink_replication::moves::{self, MoveError, MoveOptions};
use skink_replication::paxos::Rules;
use std::time::Duration;

/// The duration of the fault phase, in milliseconds.
const FAULTY_MS: u64 = 12_000;
/// The time for the last move to end, and for the replicas to converge, in milliseconds.
const SETTLING_MS: u64 = 30_000;
/// The mean time between two reports that a process gets from the other shard, in milliseconds.
const REPORT_INTERVAL_MS: u64 = 60;

pub struct Deployment {
    pub shards: [World; 2],
    now: u64,
    random: Random,
    options: MoveOptions,
    links: Links,
    /// `None` after the fault phase.
    operator: Option<Operator>,
    /// The steps of each reference log that the checkers have seen.
    checked: [usize; 2],
    owners: c1::Owners,
    decisions: c3::Decisions,
    groups: c4::Groups,
    pub coverage: Coverage,
}

/// Returns the plan of one shard. The rules do not change it otherwise.
fn plan(seed: u64, shard: usize, rules: Rules, clock_offset_ms: i64, overwrites: bool) -> Plan {
    Plan {
        shard: Some(shard),
        clock_offset_ms,
        members: 3,
        spares: 0,
        loses_syncs: false,
        isolates_leader: seed % 3 == 1,
        clients: if overwrites { 8 } else { 4 },
        overwrites,
        flushes: false,
        collections: true,
        scripts: true,
        large_calls: false,
        notifications: false,
        queues: true,
        retention: None,
        upgrades: false,
        rules,
        faulty_ms: FAULTY_MS,
        calm_ms: [600, 2000, 6000][(seed / 3 % 3) as usize],
        ..Plan::of_seed(seed, Rules::default(), None)
    }
}

impl Deployment {
    pub fn new(seed: u64, rules: Rules) -> Deployment {
        let mut random = Random::new(seed);
        // With the jumps of each clock, the shards differ by up to 1.8 s.
        let skew_ms = [0, 400, -400, 100, -100, 1000, -1000][(seed % 7) as usize];
        let overwrites = seed.is_multiple_of(5);
        let mut shards = [0, 1]
            .map(|shard| World::new(plan(random.below(1 << 30), shard, rules, shard as i64 * skew_ms, overwrites)));
        shards[1].history = shards[0].history.beside();
        let options = MoveOptions {
            page_len: [512, 2 << 10, 8 << 10][random.below(3) as usize],
            short_round: Duration::from_millis([15, 100][random.below(2) as usize]),
            max_freeze: Duration::from_millis([400, 1500][random.below(2) as usize]),
            rules,
        };
        Deployment {
            shards,
            now: 0,
            options,
            links: Links::new(Random::new(random.below(1 << 50))),
            operator: Some(Operator::new(Random::new(random.below(1 << 50)))),
            random,
            checked: [0; 2],
            owners: c1::Owners::default(),
            decisions: c3::Decisions::default(),
            groups: c4::Groups::default(),
            coverage: Coverage::default(),
        }
    }

    /// Runs the fault phase, lets the shards settle by themselves, and runs the final checks.
    pub fn run(&mut self) -> Result<(), String> {
        self.run_for(FAULTY_MS)?;
        (self.operator, self.links.has_faults) = (None, false);
        self.shards.iter_mut().try_for_each(World::heal)?;
        self.run_for(1000)?;
        self.shards.iter_mut().for_each(|world| world.clients.have_stopped = true);
        self.settle()?;
        self.shards.iter_mut().try_for_each(World::replace_damaged)?;
        self.settle()?;
        self.check_end()
    }

    /// Runs until every move has ended, and the replicas have converged.
    fn settle(&mut self) -> Result<(), String> {
        for _ in 0..SETTLING_MS / 10 {
            if self.is_at_rest() {
                return Ok(());
            }
            self.run_for(10)?;
        }
        self.shards.iter().try_for_each(World::check_rest)?;
        settled::check(&self.shards)?;
        Err("STUCK: deliveries or requests between the shards do not end".into())
    }

    fn is_at_rest(&self) -> bool {
        let processes = self.shards.iter().flat_map(|world| &world.machines).filter_map(|it| it.process.as_ref());
        self.links.is_empty()
            && self.shards.iter().all(|world| world.is_at_rest() && settled::is_idle(world))
            && processes.filter_map(|process| process.mover.as_ref()).all(|mover| mover.is_idle())
    }

    fn check_end(&mut self) -> Result<(), String> {
        settled::check(&self.shards)?;
        self.owners.check_reads(&self.shards)?;
        let mut history = History::default();
        for world in &mut self.shards {
            world.check_log()?;
            t4::check(world)?;
            history.merge(&world.history);
        }
        self.groups.check_end(&self.shards, &self.owners, &history)?;
        self.coverage.jobs = jobs::check_all(&self.shards.each_ref(), self.groups.queues())?.taken;
        self.coverage.script_calls = self.shards.iter().map(|world| world.scripts.acknowledged).sum();
        Ok(())
    }

    fn run_for(&mut self, ms: u64) -> Result<(), String> {
        for _ in 0..ms {
            self.now += MS;
            for (shard, world) in self.shards.iter_mut().enumerate() {
                world.run_for(1).map_err(|what| format!("{what} (shard {shard})"))?;
            }
            (0..2).try_for_each(|shard| self.check_new_steps(shard))?;
            self.owners.advance(self.shards[0].history.stamp());
            self.coverage.observe(&self.shards);
            if let Some(operator) = &mut self.operator {
                operator.act(&mut self.shards, self.now);
            }
            self.exchange();
        }
        Ok(())
    }

    /// Passes what a shard has decided to the checkers. One shard learns of the other's step a millisecond later at the
    /// earliest, so they see the steps of a move in their causal order.
    fn check_new_steps(&mut self, shard: usize) -> Result<(), String> {
        while let Some(step) = self.shards[shard].reference.steps().get(self.checked[shard]) {
            self.groups.begin_step(shard, step, &self.owners);
            let commands = self.shards[shard].reference.shard_mut().take_step(self.checked[shard]);
            self.checked[shard] += 1;
            for applied in commands {
                self.coverage.count(shard, &applied);
                let Some(transition) = &applied.transition else {
                    c2::check(shard, &applied, &self.owners)?;
                    self.groups.check_command(shard, &applied)?;
                    continue;
                };
                self.shards[shard].note(|| format!("the shard takes {:?}", transition.step));
                self.owners.check(shard, transition, self.shards[shard].history.stamp())?;
                self.decisions.check(shard, transition)?;
                self.groups.check_transition(shard, transition, applied.context.now_ms, &self.owners)?;
                if let Some(operator) = &mut self.operator {
                    operator.on_step(&mut self.shards, &mut self.links, shard, &transition.step)?;
                }
            }
        }
        Ok(())
    }

    /// Delivers messages, reports and redirected requests, and polls the movers.
    fn exchange(&mut self) {
        while let Some((shard, message)) = self.links.receive(self.now) {
            self.deliver(shard, message);
        }
        for shard in 0..2 {
            let requests = std::mem::take(&mut self.shards[shard].redirects.outgoing);
            self.shards[1 - shard].redirects.receive(requests);
            for at in 0..self.shards[shard].machines.len() {
                if self.random.below(REPORT_INTERVAL_MS) == 0 && !self.links.is_blocked(shard, self.now) {
                    self.report_to(shard, at);
                }
                for message in self.shards[shard].poll_mover(at, self.options) {
                    self.links.send(1 - shard, message, self.now);
                }
            }
        }
    }

    /// Picks any of a shard's running processes, however far behind it is.
    fn any_process(&mut self, shard: usize) -> Option<usize> {
        let world = &mut self.shards[shard];
        let running: Vec<usize> = (0..world.machines.len()).filter(|at| world.mover(*at).is_some()).collect();
        running.get(self.random.below(running.len().max(1) as u64) as usize).copied()
    }

    fn deliver(&mut self, shard: usize, message: Message) {
        match message {
            Message::Response(result, promise) => promise.fulfill(result),
            Message::Request(request, promise) => match self.any_process(shard) {
                Some(at) => self.shards[shard].mover(at).unwrap().spawn(|host| async move {
                    let result = moves::serve(&*host, request).await;
                    host.order(Order::Respond(result, promise));
                }),
                None => promise.fulfill(Err(MoveError("connection refused".into()))),
            },
        }
    }

    fn report_to(&mut self, shard: usize, at: usize) {
        let Some(sender) = self.any_process(1 - shard) else { return };
        let engine = &self.shards[1 - shard].machines[sender].process.as_ref().unwrap().engine;
        let report = (engine.format().shape.cluster, engine.store().ownership());
        if let Some(mover) = self.shards[shard].mover(at) {
            mover.host.last_seen.replace(Some(report));
        }
    }
}
