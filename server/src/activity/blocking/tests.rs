//! Runs waiters against a state in memory, with control over the order of all steps.

use super::registry::{Registry, Signal};
use super::waiter::{Events, Waiter, WaiterStep};
use crate::redis::{self, Request, Shape};
use crate::resp::{Frame, ProtocolVersion, ReplyWriter};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use proptest::collection::vec;
use proptest::prelude::{any, proptest};
use skink_engine::command::{Command, Context, Effect, Reply};
use skink_engine::engine::ChangeFeed;
use skink_engine::position::Revision;
use skink_engine::testing::state::MapState;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{self, Poll, Wake, Waker};

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

enum Flight {
    Sent(Command, Shape),
    Executed(Reply, Shape),
}

struct Client {
    command: Command,
    waiter: Waiter,
    woken: Arc<Woken>,
    flight: Option<Flight>,
    is_overdue: bool,
}

struct World {
    state: MapState,
    /// The local state during a hand-off, which reports no changes.
    stale: Option<MapState>,
    context: Context,
    changes: Arc<ChangeFeed>,
    registry: Arc<Mutex<Registry>>,
    clients: BTreeMap<u64, Client>,
    answers: BTreeMap<u64, String>,
    attempts: usize,
}

fn parse(line: &str) -> (Command, Shape) {
    match redis::parse(line.split(' ').map(|word| Bytes::from(word.to_owned())).collect()) {
        Ok(Request::Execute { command, shape }) => (command, shape),
        other => panic!("{line}: {other:?}"),
    }
}

impl World {
    fn new() -> World {
        let changes = Arc::default();
        let (state, stale, clients, answers, attempts) = Default::default();
        let context = Context { revision: Revision::ZERO, now_ms: 1, max_value_len: 1 << 20 };
        World {
            registry: Registry::shared(Arc::clone(&changes)),
            changes,
            context,
            state,
            stale,
            clients,
            answers,
            attempts,
        }
    }

    /// Returns a world in which the clients 0, 1 and so on are asleep. The stream `s` has the group `g`.
    fn with(lines: &[&str]) -> World {
        let mut world = World::new();
        world.run("XGROUP CREATE s g 0 MKSTREAM; XGROUP CREATECONSUMER s g c");
        (0..).zip(lines).for_each(|(id, line)| world.block(id, line));
        world.settle();
        assert_eq!((world.clients.len(), world.attempts), (lines.len(), 0));
        world
    }

    fn execute(&mut self, command: &Command) -> Reply {
        self.context.revision = Revision::from_raw(self.context.revision.get() + 1);
        let outcome = self.state.evaluate(command, self.context);
        for effect in outcome.effects {
            match &effect {
                _ if self.stale.is_some() => {}
                Effect::Put { key, .. } | Effect::Delete { key } => {
                    self.changes.record(key, skink_engine::position::Revision::ZERO)
                }
                Effect::Flush => self.changes.record_all(),
            }
            self.state.apply(effect, self.context);
        }
        outcome.reply
    }

    fn run(&mut self, lines: &str) {
        lines.split("; ").for_each(|line| drop(self.execute(&parse(line).0)));
    }

    fn block(&mut self, id: u64, line: &str) {
        let (command, Shape::Blocking(sources)) = parse(line) else { panic!("{line} does not block") };
        let woken = Arc::new(Woken(true.into()));
        let waiter = Waiter::new(&self.registry, id, command.clone(), *sources, true);
        self.clients.insert(id, Client { command, waiter, woken, flight: None, is_overdue: false });
    }

    fn time_out(&mut self, id: u64) {
        if let Some(client) = self.clients.get_mut(&id) {
            client.is_overdue = true;
            client.woken.wake_by_ref();
        }
    }

    fn deliver_changes(&mut self) {
        if let Poll::Ready(keys) = self.changes.poll_changed(&task::Context::from_waker(Waker::noop())) {
            keys.iter().for_each(|key| self.registry.lock().signal_key(key));
        }
    }

    /// Moves a client on by one step, unless it is asleep.
    fn step(&mut self, id: u64) {
        let Some(mut client) = self.clients.remove(&id) else { return };
        let reply = match client.flight.take() {
            Some(Flight::Sent(command, shape)) => {
                self.attempts += usize::from(shape == Shape::Attempt);
                client.flight = Some(Flight::Executed(self.execute(&command), shape));
                return drop(self.clients.insert(id, client));
            }
            Some(Flight::Executed(reply, shape)) if shape.withholds(&reply) => Some(reply),
            Some(Flight::Executed(reply, shape)) => return self.answer(id, &shape.present(reply)),
            None => None,
        };
        if client.woken.0.swap(false, Ordering::Relaxed) || reply.is_some() {
            let events = Events { reply, signal: None, is_overdue: client.is_overdue };
            let read =
                |probe: &Command| Some(self.stale.as_ref().unwrap_or(&self.state).evaluate(probe, self.context).reply);
            client.flight = match client.waiter.advance(events, &Arc::clone(&client.woken).into(), read) {
                Some(WaiterStep::Answer(frame)) => return self.answer(id, &frame),
                Some(WaiterStep::Redirect(slot)) => panic!("an unsharded state has refused slot {slot}"),
                Some(WaiterStep::Probe(probe)) => Some(Flight::Sent(probe, Shape::Probe)),
                Some(WaiterStep::Attempt(command)) => Some(Flight::Sent(command, Shape::Attempt)),
                None => None,
            };
        }
        self.clients.insert(id, client);
    }

    fn answer(&mut self, id: u64, frame: &Frame) {
        let mut bytes = BytesMut::new();
        frame.write(&mut ReplyWriter::new(&mut bytes, ProtocolVersion::Resp2));
        self.answers.insert(id, String::from_utf8_lossy(&bytes).lines().last().unwrap().to_owned());
    }

    /// Runs all clients until they are asleep or have sent a command, and returns those with one in flight.
    fn wake(&mut self) -> Vec<u64> {
        self.deliver_changes();
        let can_run = |client: &Client| client.flight.is_none() && client.woken.0.load(Ordering::Relaxed);
        while let Some((&id, _)) = self.clients.iter().find(|(_, client)| can_run(client)) {
            self.step(id);
        }
        self.clients.iter().filter(|(_, client)| client.flight.is_some()).map(|(id, _)| *id).collect()
    }

    /// Runs until all clients are asleep, and returns the number of round trips.
    fn settle(&mut self) -> usize {
        for round_trips in 0..1000 {
            match self.wake() {
                busy if busy.is_empty() => return round_trips,
                busy => busy.repeat(2).into_iter().for_each(|id| self.step(id)),
            }
        }
        panic!("the waiters never come to rest");
    }

    /// Settles, and checks who has been answered since the last call, and how the last line of each reply starts.
    #[track_caller]
    fn expect(&mut self, expected: &[(u64, &str)]) {
        self.settle();
        let answers = std::mem::take(&mut self.answers);
        let is_right = |(id, start): &(u64, &str)| answers.get(id).is_some_and(|answer| answer.starts_with(start));
        assert!(answers.len() == expected.len() && expected.iter().all(is_right), "{answers:?}");
    }
}

const GROUP_READ: &str = "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >";

#[test]
fn every_blocking_command_waits_and_is_woken() {
    let samples = [
        "BLPOP l 0",
        "BRPOP l 0",
        "BLMPOP 0 1 l LEFT",
        "BLMOVE l m LEFT LEFT 0",
        "BRPOPLPUSH l m 0",
        "BZPOPMIN z 0",
        "BZPOPMAX z 0",
        "BZMPOP 0 1 z MIN",
        "XREAD BLOCK 0 STREAMS s $",
        GROUP_READ,
    ];
    for spec in redis::table::with_subcommands().filter(|spec| spec.flags.has(redis::Flags::BLOCKING)) {
        let start = spec.name.to_ascii_uppercase() + " ";
        let Some(line) = samples.iter().find(|line| line.starts_with(&start)) else { panic!("{start}has no sample") };
        let mut world = World::with(&[line]);
        world.run("RPUSH l a; ZADD z 1 a; XADD s * f a");
        world.settle();
        assert!(world.answers.get(&0).is_some_and(|answer| !answer.contains('-')), "{line}");
    }
}

#[test]
fn each_element_costs_one_attempt_and_all_share_a_round_trip() {
    for (wait, add) in [("BLPOP l l 0", "RPUSH l"), ("BZPOPMIN z 0", "ZADD z 1"), (GROUP_READ, "XADD s * f")] {
        let mut world = World::with(&[wait; 1000]);
        for elements in [0..1, 1..200] {
            elements.clone().for_each(|element| world.run(&format!("{add} {element}")));
            assert_eq!((world.settle(), world.attempts as u64), (1, elements.end), "{wait}");
            assert!(world.answers.keys().copied().eq(0..elements.end));
        }
    }
}

#[test]
fn only_a_source_with_elements_is_attempted_at_once() {
    let mut world = World::with(&["BLPOP l 1"]);
    world.time_out(0);
    world.expect(&[(0, "*-1")]);
    world.run("RPUSH l a b");
    [1, 2].into_iter().for_each(|id| world.block(id, "BLPOP l 0"));
    world.step(2);
    assert_eq!((world.settle(), world.attempts, world.answers.len()), (1, 2, 2));
}

#[test]
fn waiter_keeps_its_place_when_it_is_overtaken() {
    let mut world = World::with(&["BLPOP l 0"; 2]);
    world.run("RPUSH l a");
    assert_eq!(world.wake(), [0]);
    world.run("LPOP l");
    world.expect(&[]);
    world.run("RPUSH l b");
    world.block(2, "BLPOP l 0");
    world.step(2);
    world.expect(&[(0, "b")]);
}

#[test]
fn attempt_in_flight_outlasts_timeout_and_release() {
    for (meanwhile, answers) in [("LLEN l", ["a", "b", "c"]), ("DEL l", ["-CLUSTERDOWN", "*-1", "-UNBLOCKED"])] {
        let mut world = World::with(&["BLPOP l 1"; 3]);
        world.run("RPUSH l a b c");
        assert_eq!(world.wake(), [0, 1, 2]);
        world.time_out(0);
        assert_eq!([1, 2, 2, 3].map(|id| world.registry.lock().unblock(id, id == 2)), [true, true, false, false]);
        world.registry.lock().report_outage();
        world.run(meanwhile);
        world.expect(&Vec::from_iter((0..).zip(answers)));
    }
}

#[test]
fn released_waiter_cannot_be_unblocked_again() {
    for release in [Registry::report_outage, |registry: &mut Registry| assert!(registry.unblock(0, false))] {
        let mut world = World::with(&["BLPOP l 0"]);
        release(&mut world.registry.lock());
        // Another thread may run before the connection drops its waiter.
        let step = world.clients.get_mut(&0).unwrap().waiter.advance(Events::default(), Waker::noop(), |_| None);
        assert!(matches!(step, Some(WaiterStep::Answer(_))));
        assert!(!world.registry.lock().unblock(0, true));
    }
}

#[test]
fn reply_that_may_hide_an_effect_is_never_withheld() {
    assert!(!Shape::Attempt.withholds(&Reply::Failed(skink_engine::command::CommandError::ReplyLost)));
}

#[test]
fn waiter_does_not_time_out_on_a_list_that_was_never_empty() {
    let mut world = World::with(&["BLPOP l 0"]);
    world.run("RPUSH l a");
    world.block(1, "BLPOP l 1");
    world.time_out(1);
    (0..3).for_each(|_| world.step(1));
    world.clients.remove(&0);
    world.expect(&[(1, "a")]);
}

#[test]
fn source_that_is_replaced_during_an_attempt_releases_only_groups() {
    let mut world = World::with(&["BLPOP l m 0", "BRPOPLPUSH l d 0", "XREAD BLOCK 0 STREAMS s t $ $", GROUP_READ]);
    world.run("RPUSH l a b; XADD s * f v");
    assert_eq!(world.wake(), [0, 1, 2, 3]);
    world.run("MSET l x s x d x");
    world.expect(&[(3, "-WRONGTYPE")]);
    world.run("RPUSH m c; XADD t * f w");
    world.expect(&[(0, "-WRONGTYPE"), (2, "-WRONGTYPE")]);
    world.block(4, "BLPOP l 0");
    world.run("DEL l; RPUSH l e");
    world.expect(&[(1, "-WRONGTYPE"), (4, "e")]);
}

#[test]
fn stale_local_state_decides_nothing() {
    let mut world = World::with(&["BLPOP l 0", GROUP_READ]);
    world.stale = Some(MapState::new());
    world.run("RPUSH l a; RPUSH m b; XADD t * f old");
    world.block(2, "BLPOP m 1");
    world.time_out(2);
    world.block(3, "XREAD BLOCK 0 STREAMS t $");
    world.expect(&[(2, "b")]);
    world.registry.lock().signal_all(Signal::Behind);
    world.expect(&[(0, "a")]);
}

const WAITS: &str = "BLPOP a 0, BLPOP a b 0, BRPOP b a b 0, BLMPOP 0 2 b a LEFT COUNT 2, BRPOPLPUSH a b 0, \
    BRPOPLPUSH b b 0, BRPOPLPUSH b s 0, BZPOPMIN a b 0, XREAD BLOCK 0 STREAMS s 0, \
    XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >, XREADGROUP GROUP g c BLOCK 0 STREAMS s >";
const WRITES: &str = "RPUSH a x, RPUSH b x, RPUSH a x y z, RPUSH b x y, LPOP a, DEL a, DEL b, SET a x, RENAME a b, \
    ZADD a 1 x 2 y, XADD s * f v, XGROUP SETID s g 0, XGROUP DESTROY s g, XGROUP CREATE s g 0 MKSTREAM, FLUSHALL";

proptest! {
    #[test]
    #[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
    fn no_wake_up_is_lost(actions in vec((0..24, 0..6_u64, any::<u8>()), 0..300)) {
        let mut world = World::with(&[]);
        for (action, id, choice) in actions.into_iter().chain([(0, 0, 0)]) {
            let choose = |lines: &'static str| lines.split(", ").cycle().nth(choice.into()).unwrap();
            match action {
                0 => {
                    world.stale.take().inspect(|_| world.changes.record_all());
                    world.settle();
                    for Client { command, is_overdue, .. } in world.clients.values() {
                        let reply = world.state.evaluate(command, world.context).reply;
                        let is_gone = reply.is_failure() && format!("{command:?}").contains("Reader");
                        assert!(Shape::Attempt.withholds(&reply) && !is_gone && !is_overdue, "{command:?}: {reply:?}");
                    }
                }
                1 if choice < 40 => world.stale = Some(world.state.clone()),
                1 => drop(world.clients.remove(&id)),
                2 if choice < 100 => drop(world.registry.lock().unblock(id, true)),
                2 => world.time_out(id),
                3..8 if !world.clients.contains_key(&id) => world.block(id, choose(WAITS)),
                8..11 => world.run(choose(WRITES)),
                11..14 => world.deliver_changes(),
                _ => world.step(id),
            }
        }
        world.clients.clear();
        world.changes.record_all();
        assert!(world.registry.lock().is_empty());
        assert!(world.changes.poll_changed(&task::Context::from_waker(Waker::noop())).is_pending());
    }
}
