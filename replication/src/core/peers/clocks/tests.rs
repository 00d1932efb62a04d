//! The cluster time of one replica, with clocks that are given as offsets from the right time in milliseconds.

use super::{CLOCK_AGREEMENT_TICKS, Clocks, MAX_LEAD_MS};
use crate::paxos::{Configuration, ReplicaId};
use skink_engine::env::Clock;
use skink_engine::position::Instance;
use std::time::Duration;

const START_MS: u64 = 1_700_000_000_000;
const HOUR: i64 = 3_600_000;

struct Machine {
    elapsed_ms: u64,
    offset: i64,
}

impl Machine {
    fn time_ms(&self, offset: i64) -> u64 {
        (START_MS + self.elapsed_ms).saturating_add_signed(offset)
    }
}

impl Clock for Machine {
    fn now_ms(&self) -> u64 {
        self.time_ms(self.offset)
    }

    fn elapsed(&self) -> Duration {
        Duration::from_millis(self.elapsed_ms)
    }
}

/// Replica 1.
struct Replica {
    clocks: Clocks,
    machine: Machine,
    configuration: Configuration,
    ticks: u64,
}

impl Replica {
    fn new(members: u8, offset: i64) -> Replica {
        let members = (1..=members).filter_map(ReplicaId::new).collect();
        let configuration = Configuration::new(1, members, Instance::ZERO).unwrap();
        Replica { clocks: Clocks::new(0), machine: Machine { elapsed_ms: 0, offset }, configuration, ticks: 0 }
    }

    /// Pings the first peers with these delays there and back, and ticks.
    fn ping(&mut self, peers: &[i64], agreed: Option<i64>, (there_ms, back_ms): (u64, u64)) {
        let Replica { clocks, machine, .. } = self;
        machine.elapsed_ms += 100;
        let sent = machine.elapsed();
        machine.elapsed_ms += there_ms;
        let received = machine.elapsed() + Duration::from_millis(back_ms);
        for (peer, offset) in (2..).filter_map(ReplicaId::new).zip(peers) {
            clocks.on_pong(peer, sent);
            clocks.on_report(peer, machine.time_ms(*offset), agreed.map(|it| machine.time_ms(it)), received);
        }
        machine.elapsed_ms += back_ms;
        self.ticks += 1;
        clocks.compare(ReplicaId::FIRST, &self.configuration, machine, self.ticks);
    }

    /// Returns the offset of the cluster time.
    fn offset(&self) -> Option<i64> {
        let offset = self.clocks.timestamp(&self.machine).ms().cast_signed() - self.machine.time_ms(0).cast_signed();
        self.clocks.are_compared().then_some(offset)
    }

    /// Returns that offset after the clocks have stayed like this for a while.
    fn settle(&mut self, own: i64, peers: &[i64]) -> Option<i64> {
        self.machine.offset = own;
        (0..=CLOCK_AGREEMENT_TICKS).for_each(|_| self.ping(peers, None, (0, 0)));
        self.offset()
    }
}

#[test]
fn minority_does_not_move_the_time() {
    for wrong in [-HOUR, -4000, -251, -250, 100, 250, 251, 4000, HOUR] {
        for (own, peers) in [(wrong, &[0, 0][..]), (0, &[wrong, 0]), (wrong, &[wrong, 0, 0, 0])] {
            let mut replica = Replica::new(peers.len() as u8 + 1, own);
            assert_eq!(replica.settle(own, peers), Some(0), "{own} {peers:?}");
            assert_eq!(replica.clocks.skew(&replica.machine).is_some(), own.abs() > 250);
            replica.machine.offset = -own;
            assert_eq!(replica.offset(), Some(0), "before the step is noticed");
            assert_eq!(replica.settle(-own, peers), Some(0));
        }
    }
}

#[test]
fn time_continues_until_a_majority_agrees_on_another() {
    let mut replica = Replica::new(3, 0);
    assert_eq!(replica.settle(0, &[0]), Some(0));
    assert_eq!(replica.settle(HOUR, &[0]), Some(0));
    assert_eq!(replica.settle(HOUR, &[2 * HOUR, 3 * HOUR]), Some(0));
    assert_eq!(replica.settle(HOUR, &[HOUR + 250, 0]), Some(HOUR));
    assert_eq!(replica.settle(HOUR, &[-HOUR, -HOUR]), Some(-HOUR));
}

#[test]
fn outdated_reading_completes_no_majority() {
    let mut replica = Replica::new(3, 0);
    assert_eq!(replica.settle(0, &[0, HOUR]), Some(0));
    assert_eq!(replica.settle(HOUR, &[0]), Some(0), "replica 3 has been silent since this clock jumped");
}

#[test]
fn delayed_messages_do_not_confirm_a_wrong_clock() {
    for (own, delays) in [(4000, (5000, 0)), (-4000, (0, 5000))] {
        let mut replica = Replica::new(3, own);
        replica.ping(&[0, 0], Some(0), delays);
        assert_eq!(replica.offset(), None);
        assert_eq!(replica.settle(own, &[0, 0]), Some(0));
        (0..10).for_each(|_| replica.ping(&[0, 0], Some(0), delays));
        assert_eq!(replica.offset(), Some(0));
    }
}

#[test]
fn slow_links_only_delay_the_first_agreement() {
    let mut replica = Replica::new(3, 0);
    (0..=CLOCK_AGREEMENT_TICKS).for_each(|_| replica.ping(&[0], None, (400, 400)));
    assert_eq!(replica.offset(), Some(0));
}

#[test]
fn restart_without_agreement_takes_the_time_of_a_peer() {
    for (own, peer) in [(HOUR, 0), (-HOUR, 0), (0, -HOUR)] {
        let mut replica = Replica::new(3, own);
        replica.ping(&[peer], Some(0), (0, 0));
        assert_eq!([replica.offset(), replica.settle(own, &[peer])], [Some(0); 2]);
    }
}

#[test]
fn cold_start_without_agreement_uses_the_earliest_plausible_time() {
    assert_eq!(Replica::new(3, HOUR).settle(HOUR, &[]), None);
    assert_eq!(Replica::new(3, HOUR).settle(HOUR, &[0]), Some(0));
    let mut replica = Replica { clocks: Clocks::new(START_MS), ..Replica::new(3, -HOUR) };
    let of_log = replica.settle(-HOUR, &[0]);
    assert_eq!(of_log, Some(-replica.machine.elapsed_ms.cast_signed()));
    assert_eq!(replica.settle(-HOUR, &[0]), of_log, "the time advances");
    assert_eq!(replica.settle(-HOUR, &[0, 1000]), Some(0), "the median");
}

#[test]
fn only_member_follows_its_system_clock() {
    let mut replica = Replica::new(1, 0);
    assert_eq!(replica.settle(0, &[]), Some(0));
    replica.machine.offset = HOUR;
    assert_eq!((replica.offset(), replica.clocks.skew(&replica.machine)), (Some(HOUR), None));
    replica.configuration = Replica::new(2, 0).configuration;
    assert_eq!(replica.settle(HOUR, &[0]), Some(HOUR), "a new member has another time");
}

#[test]
fn ordered_time_lead_is_measured_against_majority() {
    let behind = -MAX_LEAD_MS.cast_signed() - 1;
    let excess = |members, own, peers: &[i64]| {
        let mut replica = Replica::new(members, own);
        replica.settle(own, peers);
        let Replica { clocks, machine, configuration, .. } = replica;
        clocks.ordered_time(machine.time_ms(0), configuration.majority(), machine.elapsed()).excess_ms(machine.now_ms())
    };
    let too_much = Some(MAX_LEAD_MS + 1);
    assert_eq!([excess(1, behind + 1, &[]), excess(1, behind, &[])], [None, too_much]);
    assert_eq!([excess(3, -HOUR, &[0, 0]), excess(3, 0, &[-HOUR, 0]), excess(3, -HOUR, &[])], [None; 3]);
    assert_eq!([excess(3, -HOUR, &[behind, 0]), excess(3, 0, &[behind, -HOUR])], [too_much; 2]);
    assert_eq!([excess(5, behind, &[behind, 0, 0, 0]), excess(5, behind, &[behind, behind, 0, 0])], [None, too_much]);
}
