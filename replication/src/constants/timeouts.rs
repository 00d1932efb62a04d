//! The timeouts of heartbeats, elections, requests, recovery and shutdown.
//!
//! They affect availability, never safety. When a leader falls silent, they expire in this order:
//!
//! ```text
//! 0.4 to 0.6 s   its peers elect another leader, and no longer count it as in contact
//! 1 s            a replica that still has no leader reports that
//! 3 s            its sessions end
//! 5 s            requests that are still waiting fail
//! ```
//!
//! The *responder* is the thread that answers heartbeats while the replica thread is in a long *turn* of its event
//! loop. The *request clock* times requests, and pauses while a member is *busy* with a long script or command.

use std::time::Duration;

/// Time between two ticks, in which a node counts its timeouts. Requests do not normally wait for a tick, so it only
/// has to resolve the shortest timeout.
pub(crate) const TICK: Duration = Duration::from_millis(10);

const fn ticks(duration: Duration) -> u64 {
    (duration.as_millis() / TICK.as_millis()) as u64
}

// Heartbeats and elections

/// The election timeout, which is the length of a heartbeat round. It allows for a checkpoint that delays a replica's
/// responses by tens of milliseconds.
pub(crate) const ELECTION_TICKS: u64 = 20;
/// Replacing a silent leader takes two to three heartbeat rounds.
const MIN_FAILOVER_TICKS: u64 = 2 * ELECTION_TICKS;
const MAX_FAILOVER_TICKS: u64 = 3 * ELECTION_TICKS;
/// Length of a heartbeat round, in ticks, while there is known to be no leader. A crashed leader is then replaced
/// without waiting for the election timeout.
pub(crate) const FAST_ROUND_TICKS: u64 = 3;
/// Ticks for which short rounds are used. Normal rounds then resume, in case replies take longer than a short round.
pub(crate) const FAST_ELECTION_TICKS: u64 = 24;
/// Election timeouts without a sign of a working rival before it is pre-empted. A follower needs up to one heartbeat
/// round to adopt a new leader, and this replica another to hear of that.
pub(crate) const RIVAL_TIMEOUTS: u64 = 3;
/// Ticks between the probes of an idle leader, from which a follower learns within a round that it has lost a message.
pub(crate) const LEADER_PROBE_TICKS: u64 = 10;
/// Number of probes from a leader with a lower ballot for which a follower keeps waiting for the candidate it promised
/// to.
pub(crate) const PROBES_FROM_BELOW: u64 = 5;
/// Ticks after which OmniPaxos resends unanswered messages. Sessions are reliable, so this is rarely needed.
pub(crate) const PAXOS_RESEND_TICKS: u64 = 40;
/// Ticks of one WAL write after which a replica stops its heartbeats and statuses (rule 13). A shorter delay costs less
/// than an election.
pub(crate) const WAL_STALL_TICKS: u64 = 40;
/// A pause this long counts as a stall: by then the peers have elected a new leader, or are about to.
pub(crate) const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// How often the responder checks whether it must answer heartbeats, and for how long the replica thread must have been
/// busy. A reply takes at most two intervals.
pub(crate) const RESPONDER_INTERVAL: Duration = Duration::from_millis(30);
/// Time without a completed page fault or computation after which the responder takes the replica thread to be stuck.
pub(crate) const RESPONDER_PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest turn that the responder covers for page faults. Those may be other threads' while the replica thread is
/// stuck.
pub(crate) const RESPONDER_MAX_TURN: Duration = Duration::from_secs(10);
/// The time that does not count towards a stall, for each whole MiB in a WAL write. Any working disk is faster.
pub(crate) const WAL_TIME_PER_MIB: Duration = Duration::from_millis(50);
/// Ticks for which a replica that should not lead lets its peers elect a leader among themselves. A recovering
/// leader first waits as long for a takeover.
pub(crate) const ABSTAIN_TICKS: u64 = 100;
/// Ticks after which the peers get another chance to do so. It is long, because each may leave the cluster without a
/// leader.
pub(crate) const ABSTAIN_PERIOD_TICKS: u64 = 3000;
/// Ticks of a full disk after which a peer should lead, and ticks without space on the peers after which this replica
/// may lead again. It spans several status reports.
pub(crate) const DISK_FULL_TICKS: u64 = 50;
/// How long a hand-off or a checkpoint transfer may lack disk space before the replica discards its old state.
pub(crate) const STUCK_TRANSFER_TICKS: u64 = 500;
/// The same for execution. That is longer, because another program may have filled the disk only for a moment.
pub(crate) const STUCK_EXECUTION_TICKS: u64 = 3000;

const _: () = {
    assert!(FAST_ROUND_TICKS < ELECTION_TICKS);
    assert!(3 * FAST_ROUND_TICKS <= FAST_ELECTION_TICKS, "an election can complete in short rounds");
    assert!(LEADER_PROBE_TICKS < ELECTION_TICKS && ELECTION_TICKS < PAXOS_RESEND_TICKS);
    assert!(MIN_FAILOVER_TICKS < RIVAL_TIMEOUTS * ELECTION_TICKS, "a leader gives a rival time to win");
    assert!(MIN_FAILOVER_TICKS < PROBES_FROM_BELOW * LEADER_PROBE_TICKS, "a follower gives its candidate time to win");
    assert!(MIN_FAILOVER_TICKS <= WAL_STALL_TICKS);
    assert!(MIN_FAILOVER_TICKS <= ticks(STALL_THRESHOLD) && ticks(STALL_THRESHOLD) <= MAX_FAILOVER_TICKS);
    assert!(2 * ticks(RESPONDER_INTERVAL) <= ELECTION_TICKS / 3, "a busy replica answers early in the round");
    assert!(ticks(RESPONDER_PROGRESS_TIMEOUT) < ticks(RESPONDER_MAX_TURN));
    assert!(MAX_FAILOVER_TICKS < ABSTAIN_TICKS && ABSTAIN_TICKS < ABSTAIN_PERIOD_TICKS);
    assert!(3 * STATUS_TICKS <= DISK_FULL_TICKS);
};

// Statuses and sessions

/// Ticks between two status reports. A replica hears from each peer twice in a heartbeat round.
pub(crate) const STATUS_TICKS: u64 = 10;
/// Time after which a report is due however few ticks have passed. A replica skips ticks while it waits for its disk.
pub(crate) const MAX_STATUS_INTERVAL: Duration = Duration::from_millis(150);
/// Ticks to wait at startup for a majority of clocks to agree, once a majority of them is known.
pub(crate) const CLOCK_AGREEMENT_TICKS: u64 = 20;
/// Age at which a peer's status is no longer recent, and the peer is out of contact. It allows for several late
/// reports.
pub(crate) const CONTACT_TIMEOUT: Duration = Duration::from_millis(500);
/// Ticks without a quorum or a leader after which a replica reports that, even if it has no requests.
pub(crate) const ISOLATION_TICKS: u64 = 100;
/// Silence after which a peer counts as failed, so that the jobs of its clients may be redelivered.
pub const PEER_FAILURE_TIMEOUT: Duration = Duration::from_secs(1);
/// Ticks needed to learn the peers' progress after a stall.
pub(crate) const STALL_DOUBT_TICKS: u64 = 100;
/// Ticks for which a corrupt replica stays up, so that its alarm reaches the others.
pub(crate) const ALARM_DELAY_TICKS: u64 = 15;
/// Ticks by which corrupt replicas stagger their repairs, in id order, if none of them is healthy.
pub(crate) const CORRUPTION_STAGGER_TICKS: u64 = 200;
/// Ticks between attempts to record a completed repair while the catalog cannot be written.
pub(crate) const REPAIR_LOG_RETRY_TICKS: u64 = 1000;
/// Interval between attempts to store a replica's start, and between warnings that no quorum has accepted this one.
pub(crate) const START_CHECK_RETRY_TICKS: u64 = 1000;
/// Ticks without progress after which flow control no longer waits for a member: three status reports.
pub(crate) const PROGRESS_TIMEOUT_TICKS: u64 = 30;
/// Ticks for which a member may be behind before flow control waits for it.
pub(crate) const LAG_TOLERANCE_TICKS: u64 = 50;
/// Silence after which a session ends. A new session costs a handshake and a sync, so elections react first.
pub(crate) const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time to open and authenticate the connections of a session. It allows for a lost SYN, which TCP repeats after 1 s.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a new member has to answer. It covers a handshake that times out, and a replica that is just starting.
pub(crate) const NEW_MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// Silence after which a peer counts as unreachable. Its session normally ends sooner, unless this process was
/// suspended.
pub(crate) const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);

const _: () = {
    assert!(3 * STATUS_TICKS <= ticks(CONTACT_TIMEOUT) && 3 * STATUS_TICKS <= PROGRESS_TIMEOUT_TICKS);
    assert!(STATUS_TICKS < ticks(MAX_STATUS_INTERVAL) && 3 * ticks(MAX_STATUS_INTERVAL) <= ticks(CONTACT_TIMEOUT));
    assert!(STATUS_TICKS < CLOCK_AGREEMENT_TICKS, "every clock is read again");
    assert!(MAX_FAILOVER_TICKS < ISOLATION_TICKS, "an ordinary election is not reported as an outage");
    assert!(ticks(CONTACT_TIMEOUT) <= STALL_DOUBT_TICKS, "every peer in contact reports after a stall");
    assert!(STATUS_TICKS < ALARM_DELAY_TICKS, "a corrupt replica reports once more");
    assert!(ALARM_DELAY_TICKS + ticks(CONTACT_TIMEOUT) < CORRUPTION_STAGGER_TICKS, "the next one sees it restart");
    assert!(PROGRESS_TIMEOUT_TICKS < LAG_TOLERANCE_TICKS, "a member that kept up until it stalled is never waited for");
    assert!(ticks(HANDSHAKE_TIMEOUT) < ticks(NEW_MEMBER_TIMEOUT));
    assert!(ticks(SESSION_IDLE_TIMEOUT) < ticks(UNREACHABLE_TIMEOUT));
};

// Takeovers, in which a follower replaces a leader that still has a quorum

/// Ticks for which the leader must reach fewer members. A restarted member connects to all its peers in less time.
pub(crate) const BROKEN_LINK_TICKS: u64 = 60;
/// Ticks for which the leader must be recovering. That spans several status reports.
pub(crate) const RECOVERING_TICKS: u64 = 30;
/// Ticks for which the leader's disk must count as slow, which already takes seconds of slow writes.
pub(crate) const SLOW_DISK_TICKS: u64 = 100;
/// For how long after its start a replica is not ready because it cannot reach a member that its peers reach. This
/// outlasts the usual caches of DNS names.
pub(crate) const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(120);
/// Additional ticks per better candidate, so that its ballot arrives first.
pub(crate) const TAKEOVER_STAGGER_TICKS: u64 = 30;
/// Ticks without a reason to take over after which the wait, which doubles with each takeover, is reset.
pub(crate) const TAKEOVER_RESET_TICKS: u64 = 1000;
/// The same for slow disks. If the leader's load is the cause, each new leader takes many seconds to show it.
pub(crate) const SLOW_DISK_RESET_TICKS: u64 = 60_000;
/// From the failure of a link to the best candidate's takeover.
const TAKEOVER_TICKS: u64 = ticks(CONTACT_TIMEOUT) + BROKEN_LINK_TICKS;

const _: () = {
    assert!(3 * STATUS_TICKS <= RECOVERING_TICKS);
    assert!(BROKEN_LINK_TICKS + TAKEOVER_STAGGER_TICKS < ISOLATION_TICKS, "a broken link is not reported as an outage");
    assert!(RECOVERING_TICKS + TAKEOVER_STAGGER_TICKS < ABSTAIN_TICKS, "a takeover comes before the leader yields");
    assert!(ELECTION_TICKS < TAKEOVER_STAGGER_TICKS, "a heartbeat reports the better candidate's ballot in time");
    assert!(MAX_FAILOVER_TICKS < TAKEOVER_TICKS, "a dead leader is replaced by an election");
    assert!(TAKEOVER_TICKS < ticks(SESSION_IDLE_TIMEOUT) && TAKEOVER_TICKS < TAKEOVER_RESET_TICKS);
};

// Requests

/// The default time that a request waits for a quorum. It outlasts a change of leader, which clients then see only as a
/// delay.
pub const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long clients of a standalone server wait for space on a full disk. That is as long as they would in a cluster.
pub(crate) const STANDALONE_DISK_FULL_TIMEOUT: Duration = Duration::from_secs(5);
/// Ticks after which a request for a payload, a checkpoint or a read index is retried. It is short, since clients wait.
pub(crate) const FETCH_RETRY_TICKS: u64 = 5;
/// Ticks after which an unanswered batch is proposed again. It is far longer than a commit, so duplicates are rare.
pub(crate) const REPROPOSE_TICKS: u64 = 30;
/// Default time for which a script may run, and so hold back other writes.
pub(crate) const DEFAULT_SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest script timeout that can be configured.
pub const MAX_SCRIPT_TIMEOUT: Duration = Duration::from_secs(300);
/// Writes hold back the waiting scripts for at most `1 / SCRIPT_PART` of the request timeout.
pub(crate) const SCRIPT_PART: u32 = 2;
/// The longest time that writes have to themselves after a long script.
pub(crate) const MAX_YIELD: Duration = Duration::from_secs(1);
/// A script that still runs this long after the end of its round is stuck.
pub(crate) const SCRIPT_STUCK_TIMEOUT: Duration = Duration::from_secs(1);
/// A member is busy once a script round, or a turn of its replica thread, has lasted this long.
pub(crate) const BUSY_THRESHOLD: Duration = Duration::from_millis(200);
/// With a short request timeout, `1 / BUSY_PART` of that is enough for a round.
pub(crate) const BUSY_PART: u32 = 4;
/// Ticks between a leader's reports that it is busy, and for which each pauses the request clock.
pub(crate) const BUSY_REPORT_TICKS: u64 = 3;
pub(crate) const BUSY_LEASE_TICKS: u64 = 10;
/// The longest time for which one turn, or the commit of a long round, counts as busy. It is many times what the
/// largest batch takes.
pub(crate) const MAX_BUSY_TIME: Duration = Duration::from_secs(60);
/// `SCRIPT KILL` spares a script that ends within this time.
pub(crate) const SCRIPT_BUSY_TIME: Duration = Duration::from_millis(500);
/// The time for compiling a function library and running its top level, as in Redis.
pub(crate) const LIBRARY_TIMEOUT: Duration = Duration::from_millis(500);
/// The time for all of a call's `FUNCTION` and `SCRIPT LOAD` commands.
pub(crate) const LOADING_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit of a script after a long call of it was aborted.
pub(crate) const SHORT_SCRIPT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long that limit applies.
pub(crate) const SCRIPT_PENALTY_TIME: Duration = Duration::from_secs(300);
/// A script round waits for earlier writes for at most `1 / DRAIN_PART` of the request timeout. The script timeout
/// would not do, because it may be shorter than a commit.
pub(crate) const DRAIN_PART: u32 = 4;
/// The request timeouts within which a leader answers a script: one each for its queue, the round and the commit.
pub(crate) const LEADER_TIMEOUTS: u64 = 3;
/// A deposed leader out of contact has `1 / DEPOSED_PART` of the request timeout, because it may only have stalled.
pub(crate) const DEPOSED_PART: u64 = 10;
/// The leader's throttle holds writes for at most this long in a row, so that it slows them without failing them.
pub(crate) const MAX_THROTTLE_HOLD: Duration = Duration::from_secs(1);
/// With a short request timeout, it holds them for at most `1 / THROTTLE_PART` of that.
pub(crate) const THROTTLE_PART: u32 = 4;

const _: () = {
    let request = ticks(DEFAULT_REQUEST_TIMEOUT);
    assert!(FETCH_RETRY_TICKS < REPROPOSE_TICKS, "a lost payload is fetched before its batch is sent again");
    assert!(TAKEOVER_TICKS + MAX_FAILOVER_TICKS + REPROPOSE_TICKS < request, "a write survives a change of leader");
    assert!(ticks(SESSION_IDLE_TIMEOUT) + REPROPOSE_TICKS < request, "a write outlasts a dead session");
    assert!(request / (DRAIN_PART as u64) + request / (SCRIPT_PART as u64) < request, "a write outlasts a round");
    assert!(ticks(DEFAULT_SCRIPT_TIMEOUT) <= ticks(MAX_SCRIPT_TIMEOUT));
    assert!(ticks(SCRIPT_BUSY_TIME) < ticks(SHORT_SCRIPT_TIMEOUT), "a retried script can be killed");
    assert!(STATUS_TICKS + ticks(BUSY_THRESHOLD) + BUSY_LEASE_TICKS < ticks(CONTACT_TIMEOUT), "it stays in contact");
    assert!(2 * BUSY_REPORT_TICKS < BUSY_LEASE_TICKS && 2 * ticks(RESPONDER_INTERVAL) < BUSY_LEASE_TICKS);
    assert!(BUSY_LEASE_TICKS < ticks(BUSY_THRESHOLD), "the request clock runs between two long rounds");
    assert!(ticks(MAX_THROTTLE_HOLD) <= request / THROTTLE_PART as u64);
};

// Requests to a donor

/// Ticks for which a request may wait for the donor to clear its own backlog.
pub(crate) const CUT_REQUEST_TICKS: u64 = 15;
/// Ticks to wait for a donor's answer before giving up on it. It is short, because replay is the alternative.
pub(crate) const DONOR_ANSWER_TICKS: u64 = 20;
/// Ticks of a donor's silence during a hand-off after which another replica is asked.
pub(crate) const DONOR_SILENCE_TICKS: u64 = 200;
/// Ticks without a request after which a donor releases its cut, which holds back compaction.
pub(crate) const CUT_IDLE_TICKS: u64 = 500;
/// Ticks without a donor after which a peer that refuses is asked for a full checkpoint instead.
pub(crate) const DONOR_LOST_TICKS: u64 = 200;
/// Ticks without a donor after which a damaged segment is looked for in the peers' checkpoints.
pub(crate) const SEGMENT_COPY_TICKS: u64 = 100;
/// Ticks without a donor after which a peer that refuses is assumed to need a donor itself.
pub(crate) const STRANDED_TICKS: u64 = 400;
/// Ticks without progress after which the state counts as lost. A replica that can replay instead does so sooner.
pub(crate) const STATE_LOSS_TICKS: u64 = 1000;

const _: () = {
    assert!(CUT_REQUEST_TICKS < DONOR_ANSWER_TICKS, "a donor answers while the receiver still waits");
    assert!(DONOR_SILENCE_TICKS < CUT_IDLE_TICKS, "a donor keeps its cut for as long as the receiver relies on it");
    assert!(DONOR_SILENCE_TICKS < ticks(DEFAULT_REQUEST_TIMEOUT), "a request outlasts a silent donor");
    assert!(
        MAX_FAILOVER_TICKS < SEGMENT_COPY_TICKS && SEGMENT_COPY_TICKS < DONOR_LOST_TICKS,
        "the cheapest repair first"
    );
    assert!(DONOR_LOST_TICKS < STRANDED_TICKS && STRANDED_TICKS < STATE_LOSS_TICKS, "every fallback is tried first");
};

// Shutdown

/// How long a shutdown waits for another leader. That normally takes a tick and two round trips; this also allows for
/// an ordinary election.
pub(crate) const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Time allowed at shutdown for pending requests that lack a quorum or disk space. It covers an election.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The same while they can commit, on the request clock.
pub(crate) const STOP_TIMEOUT_WITH_QUORUM: Duration = Duration::from_secs(7);

const _: () = {
    assert!(MAX_FAILOVER_TICKS < ticks(LEADERSHIP_TRANSFER_TIMEOUT));
    assert!(MAX_FAILOVER_TICKS + REPROPOSE_TICKS < ticks(STOP_TIMEOUT));
    assert!(ticks(STOP_TIMEOUT) < ticks(STOP_TIMEOUT_WITH_QUORUM));
};
