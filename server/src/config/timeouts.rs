//! The server's timeouts for requests and shutdown. They build on [`skink_replication::constants::timeouts`].

use skink_replication::constants::timeouts::{DEFAULT_REQUEST_TIMEOUT, PEER_FAILURE_TIMEOUT};
use std::time::Duration;

// Requests

/// Interval at which waiting requests check for a stalled replica. It adds little to the request timeout.
pub(crate) const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A replica that stalls for this long is neither serving nor ready. Health checks then fail before requests do.
pub(crate) const UNREADY_AFTER_STALL: Duration = Duration::from_secs(1);
/// Time allowed beyond the request timeout. The replica's own timeout gives a better error, so it fires first.
pub(crate) const REQUEST_GRACE: Duration = Duration::from_secs(5);
/// The longest wait for the throttle on a standalone server, which has no request timeout. It is long, because the
/// client has no other replica to turn to.
pub(crate) const THROTTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often a write that waits for a long script checks whether that has ended. The leader starts no other for 0.2 s.
pub(crate) const SCRIPT_CHECK_INTERVAL: Duration = Duration::from_millis(40);
/// How often a write that waits for disk space or memory checks again. A large write takes longer to commit.
pub(crate) const ADMISSION_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// A client that ends its input this soon after a request has not timed out. It may still read the reply.
pub(crate) const HALF_CLOSE_TIME: Duration = Duration::from_millis(100);
/// How long a scan runs before the others have their turn.
pub(crate) const SEARCH_SLICE: Duration = Duration::from_millis(50);
/// How long a search may run for a client that has ended its input. One that is still reading looks just the same as
/// one that has left.
pub(crate) const UNATTENDED_SEARCH_TIME: Duration = Duration::from_secs(1);
/// Time for which a client must accept no reply before its requests are read ahead. One that reads is only slowed down.
pub(crate) const READ_AHEAD_DELAY: Duration = Duration::from_millis(50);
/// How often a backlog that cannot grow tries again.
pub(crate) const BACKLOG_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time after which a client is disconnected if it accepts no reply and its backlog cannot grow. TCP shows a reader's
/// progress only in steps of 64 KiB or more, so a shorter time would hit slow readers.
pub(crate) const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(20);

const _: () = {
    assert!(10 * STALL_CHECK_INTERVAL.as_millis() <= DEFAULT_REQUEST_TIMEOUT.as_millis());
    assert!(STALL_CHECK_INTERVAL.as_millis() < REQUEST_GRACE.as_millis(), "a stall is reported as such");
    assert!(UNREADY_AFTER_STALL.as_millis() < DEFAULT_REQUEST_TIMEOUT.as_millis());
};

// Redelivery

/// Interval at which an IO thread with open deliveries checks and confirms them.
pub(crate) const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(100);
/// Time without an incident after which a client is taken to have recorded its job.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// Interval at which the leader lists the open deliveries.
pub(crate) const RETURN_INTERVAL: Duration = Duration::from_secs(1);
/// The least time for which a delivery stays open before its element returns.
pub(crate) const MIN_RETURN_DELAY: Duration = Duration::from_secs(10);
/// The same in a frozen slot, whose move would be aborted long before that.
pub(crate) const FROZEN_RETURN_DELAY: Duration = Duration::from_secs(3);

const _: () = {
    assert!(QUIET_PERIOD.as_millis() < FROZEN_RETURN_DELAY.as_millis(), "a client without an incident confirms first");
    assert!(2 * PEER_FAILURE_TIMEOUT.as_millis() <= QUIET_PERIOD.as_millis(), "a silent peer is noticed in time");
    assert!(DEFAULT_REQUEST_TIMEOUT.as_millis() + QUIET_PERIOD.as_millis() < MIN_RETURN_DELAY.as_millis());
    assert!(2 * QUIET_PERIOD.as_millis() < CONFIRMING_TIME.as_millis());
};

// Shutdown, in the order of its stages

/// The longest wait for open deliveries to be confirmed. That normally takes one quiet period.
pub(crate) const CONFIRMING_TIME: Duration = Duration::from_secs(5);
/// Time for busy connections to become idle. It is short, because some clients never pause.
pub(crate) const FINISHING_TIME: Duration = Duration::from_millis(500);
/// Time after that for the requests already started, before the replica is told to stop.
pub(crate) const ANSWERING_TIME: Duration = Duration::from_millis(2500);
/// How long a shutdown waits for the IO threads to drain. They give up sooner, unless one is blocked on the disk.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for clients to receive their last replies after the replica has stopped. Only a client that does not read takes
/// that long.
pub(crate) const ENDING_TIME: Duration = Duration::from_secs(2);
/// How long shutdown waits for blocking tasks. A backup can take many minutes, and its client is gone by then.
pub(crate) const BLOCKING_TASKS_TIMEOUT: Duration = Duration::from_secs(2);

const _: () = {
    assert!(FINISHING_TIME.as_millis() + ANSWERING_TIME.as_millis() < DRAIN_TIMEOUT.as_millis());
};
