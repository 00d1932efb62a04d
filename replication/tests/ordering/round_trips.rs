//! Scripted runs that count the message delays of requests, and show the stale read that each read rule prevents.

use crate::campaign::plan_of_seed;
use crate::replica::Replica;
use crate::world::{Plan, World};
use skink_replication::paxos::{Rule, Rules};

/// The delay of every message, in milliseconds.
const DELAY: u64 = 10;
/// Enough milliseconds for an election and for writes after it.
const SETTLE: u64 = 2000;

/// Returns a cluster under load but without faults, which has grown or shrunk from three members to `members`.
fn cluster(members: usize, rules: Rules) -> World {
    let mut world = World::new(Plan { members: 5, founders: 3, ..plan_of_seed(3, rules) }).unwrap();
    (world.has_faults, world.takes_checkpoints) = (false, false);
    world.reads.allows_unconfirmed = rules != Rules::default();
    world.network.fixed_delay = Some(DELAY);
    // Without load, no script fails before it begins.
    world.has_load = false;
    wait(&mut world, SETTLE).unwrap();
    for at in members.min(3)..members.max(3) {
        world.add_or_remove(at).unwrap();
        wait(&mut world, SETTLE).unwrap();
        (0..5).for_each(|at| world.enter_next(at).unwrap());
        wait(&mut world, SETTLE).unwrap();
    }
    assert!(world.is_settled() && world.members().len() == members);
    world.has_load = true;
    world
}

fn wait(world: &mut World, ms: u64) -> Result<(), String> {
    world.run_until(world.now + ms)
}

/// Returns the members, beginning with the leader.
fn roles(world: &World) -> Vec<usize> {
    assert!(world.replicas.iter().any(Replica::leads));
    let mut members = world.members();
    members.sort_by_key(|at| !world.replicas[*at].leads());
    members
}

/// Holds back all messages between these replicas and the others.
fn isolate(world: &mut World, side: &[usize]) {
    for other in (0..5).filter(|other| !side.contains(other)) {
        for at in side {
            world.block(*at, other, 100 * SETTLE);
            world.block(other, *at, 100 * SETTLE);
        }
    }
}

/// Starts a request every millisecond for two round trips. Returns the message delays of the slowest, rounded up.
fn delays<T>(world: &mut World, start: impl Fn(&mut World) -> T, is_waiting: impl Fn(&World, &T) -> bool) -> u64 {
    let (mut requests, mut longest) = (Vec::new(), 0);
    for elapsed in 0..20 * DELAY {
        if elapsed < 4 * DELAY {
            requests.push((world.now, start(world)));
        }
        wait(world, 1).unwrap();
        longest = longest.max(requests.first().map_or(0, |(since, _)| world.now - since));
        requests.retain(|(_, request)| is_waiting(world, request));
    }
    longest.div_ceil(DELAY)
}

#[test]
fn overlapping_requests_take_only_the_necessary_message_delays() {
    for (members, at_follower) in [(2, 2), (3, 2), (4, 4), (5, 4)] {
        let world = &mut cluster(members, Rules::default());
        let roles = roles(world);
        let reads = [roles[0], roles[1]]
            .map(|at| delays(world, |it| it.read(at).unwrap(), |it, read| it.reads.waiting(at).contains(read)));
        assert_eq!(reads, [2, at_follower], "reads at the leader and at a follower of {members}");
        world.has_load = false;
        wait(world, SETTLE).unwrap();
        let write = |world: &mut World| world.submit(roles[0], DELAY).unwrap();
        assert_eq!(delays(world, write, |it, sequence| it.pending.contains(sequence)), 2, "writes with {members}");
    }
}

/// Asserts that a script is safe with every rule, and gives a stale read without `rule`.
fn requires(rule: Rule, members: usize, script: impl Fn(&mut World, &[usize]) -> Result<(), String>) {
    let run = |rules| {
        let mut world = cluster(members, rules);
        let roles = roles(&world);
        script(&mut world, &roles)
    };
    assert_eq!(run(Rules::default()), Ok(()));
    let result = run(Rules::without(&[rule]));
    assert!(result.as_ref().is_err_and(|what| what.starts_with("STALE")), "without {rule:?}: {result:?}");
}

#[test]
fn deposed_leader_and_one_follower_are_no_quorum_after_growth() {
    requires(Rule::QuorumOfTwo, 5, |world, roles| {
        isolate(world, &roles[..2]);
        wait(world, SETTLE)
    });
}

/// Two of four members intersect every quorum of the four, but not every quorum of the next configuration.
#[test]
fn removed_leader_and_one_follower_are_no_quorum() {
    requires(Rule::QuorumOfTwo, 4, |world, roles| {
        world.add_or_remove(roles[0])?;
        wait(world, SETTLE)?;
        roles[2..].iter().try_for_each(|at| world.enter_next(*at))?;
        wait(world, SETTLE)
    });
}

#[test]
fn late_confirmation_does_not_count_for_later_reads() {
    for rule in [Rule::ConfirmOwnRound, Rule::ConfirmOwnRequest] {
        requires(rule, 3, |world, roles| {
            // A confirmation and a request are held back until the leader has been deposed.
            world.read(roles[0])?;
            wait(world, DELAY)?;
            world.read(roles[1])?;
            isolate(world, &roles[..1]);
            world.network.link(roles[1], roles[0]).blocked_until = world.now + SETTLE;
            wait(world, 2 * SETTLE)
        });
    }
}

#[test]
fn late_answer_does_not_serve_later_reads() {
    requires(Rule::RequestAfterArrival, 3, |world, roles| {
        world.read(roles[1])?;
        world.block(roles[0], roles[1], SETTLE);
        wait(world, 2 * SETTLE)
    });
}

#[test]
fn follower_with_a_new_disk_confirms_no_deposed_leader() {
    requires(Rule::Barrier, 3, |world, roles| {
        world.has_load = false;
        isolate(world, &roles[..1]);
        wait(world, SETTLE)?;
        let leader = *roles[1..].iter().find(|at| world.replicas[**at].leads()).unwrap();
        world.submit(leader, DELAY)?;
        // A retry could reach the old leader, and make the logs diverge before any read is stale.
        world.pending.clear();
        wait(world, SETTLE)?;
        // A replica forgets the new ballot, and then reaches only the old leader.
        isolate(world, &roles[2..]);
        world.replace_disk(roles[1])?;
        world.network.reset(roles[0], roles[1]);
        wait(world, SETTLE)
    });
}
