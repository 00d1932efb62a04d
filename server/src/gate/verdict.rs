//! Why the gate stops a request.

use crate::activity::pubsub::{TooManyMessages, subscriptions};
use crate::auth::denials::Denial;
use crate::discovery::failover::cut_off_refusal;
use crate::discovery::shards::Redirect;
use crate::discovery::slot_check::Violation;
use crate::proxy::errors::refusal_text;
use crate::proxy::throttle::Load;
use crate::redis::RequestError;
use skink_engine::command::restore_point::Change;
use skink_engine::command::{CommandError, Demand};
use skink_engine::env::memory::OutOfMemory;
use skink_engine::key::slot::Slot;
use skink_engine::version::NotFinalized;
use skink_replication::batch::Refusal;
use skink_replication::batch::admission::Basis;
use skink_replication::runtime::ClockAhead;
use skink_replication::types::alarm::Alarm;
use thiserror::Error;

/// Why a command does not start now.
pub(crate) enum Stop {
    /// It passes the gate again after this wait.
    Wait(Wait),
    /// It is not executed.
    Refuse(Box<Rejection>),
}

impl From<Wait> for Stop {
    fn from(reason: Wait) -> Stop {
        Stop::Wait(reason)
    }
}

impl From<Rejection> for Stop {
    #[cold]
    fn from(rejection: Rejection) -> Stop {
        Stop::Refuse(Box::new(rejection))
    }
}

/// What a command waits for. In any case, it first waits until the earlier requests of its connection are answered.
pub(crate) enum Wait {
    /// Only for that.
    EarlierRequests,
    /// The end of a long script, so that the write is dropped if its client gives up.
    LongScript,
    /// The stage of a shutdown in which the client can go to another replica. The write is then refused.
    Shutdown,
    /// The routing of earlier messages to their subscribers.
    MessageRouting,
    /// Evictions, because the cache has grown too far beyond its limit.
    Eviction,
    /// The time of every acknowledged batch.
    OrderedTime,
    /// The disk space or the memory that writes in flight hold, or that a compaction is about to free.
    Admission(Demand, Basis),
    /// The records of a read that are only on the disk. Other clients' reads go on meanwhile.
    ColdRecords,
    /// The restore point before this deletion.
    RestorePoint(Box<Change>),
    /// A permit of the throttle.
    Throttle(Load),
}

/// Why a request is refused. It is displayed as the error reply.
#[derive(Debug, Error)]
pub(crate) enum Rejection {
    #[error("NOAUTH Authentication required.")]
    NotLoggedIn,
    #[error("ERR this connection's last SELECT failed{}", if *.is_shard {
        ", because a shard has only database 0; reads and writes are rejected until it sends SELECT 0 or RESET"
    } else {
        "; reads and writes are rejected until it selects a database from 0 to 15, or sends RESET"
    })]
    NoDatabase { is_shard: bool },
    #[error(transparent)]
    InvalidSelect(RequestError),
    /// A RESP2 subscriber has sent the command with this name.
    #[error("ERR {}", subscriptions::refusal(.0))]
    Subscribed(&'static str),
    #[error(transparent)]
    Denied(Denial),
    #[error("ERR This Redis command is not allowed from script")]
    NotInScripts,
    #[error("ERR Write commands are not allowed from read-only scripts.")]
    ReadOnlyScript,
    /// No shard would serve it.
    #[error(transparent)]
    Violation(Violation),
    /// A script has left the slot of its call.
    #[error(
        "CROSSSLOT the script runs in slot {own} and uses {name} in slot {other}, so it had no effect; give all of its \
         keys the same hash tag"
    )]
    ScriptLeavesSlot { own: Slot, other: Slot, name: String },
    /// A script that may use several slots has reached one of another shard.
    #[error(
        "ERR Script attempted to access a non local key in a cluster node: {name} is in slot {slot}, so the script had \
         no effect; give all of its keys the same hash tag"
    )]
    ScriptLeavesShard { slot: Slot, name: String },
    /// Another shard serves it.
    #[error("{0}")]
    Redirect(Redirect),
    /// Another member of this shard serves it. The client must also reconnect.
    #[error("{0}")]
    Failover(Redirect),
    #[error("ERR Replica can't interact with the keyspace")]
    Monitor,
    #[error("READONLY this connection reads a restore point or a backup, so it cannot write or run scripts")]
    ReadsPast,
    /// A value is too long, there are too many keys, or a payload needs too much work.
    #[error("ERR {0}")]
    Limit(CommandError),
    #[error("ERR the command takes {size} bytes in the log; at most {max} are allowed")]
    TooLong { size: usize, max: usize },
    #[error(
        "ERR a transaction has at most {0} of SCAN, KEYS, READ WHERE, DELETE WHERE, COUNT, RANDOMKEY and FLUSHDB; \
         nothing was executed"
    )]
    TooManyRanges(usize),
    #[error("ERR {0}")]
    TooManyMessages(TooManyMessages),
    #[error("ERR {0}")]
    NotFinalized(NotFinalized),
    #[error("CLOCKAHEAD nothing was executed: {0}; {action}", action = Alarm::ClockAhead.action())]
    ClockAhead(ClockAhead),
    /// The replica has lost its quorum, and the client can find another.
    #[error("{}", refusal_text(&cut_off_refusal()))]
    CutOff,
    /// It does not fit the cluster's disks, or its memory.
    #[error("{}", refusal_text(.0))]
    NotAdmitted(Refusal),
    /// It does not fit in what is free of this replica's memory.
    #[error("ERR {0}")]
    OutOfMemory(OutOfMemory),
}

impl Rejection {
    /// Returns whether smaller requests with the same effect might pass.
    pub(crate) fn is_for_size(&self) -> bool {
        matches!(
            self,
            Rejection::Limit(_) | Rejection::TooLong { .. } | Rejection::NotAdmitted(_) | Rejection::OutOfMemory(_)
        )
    }
}
