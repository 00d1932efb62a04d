//! Replication: keeps the same state on several replicas, and serves clients while a minority of them is down.
//!
//! Execution is deterministic, so replicas that execute the same commands in the same order have the same state. This
//! crate agrees on that order with Sequence Paxos, executes it on a [`skink_engine`], and brings replicas that have
//! missed part of it up to date. It knows nothing about clients or their protocols. A standalone server is a cluster of
//! one, and takes the same path.
//!
//! Replicas may crash, and links may delay or lose messages, but no replica lies. A *quorum* is a majority of the
//! members, so any two quorums share a replica. Safety rests on that and on durable writes, never on
//! [timeouts](constants::timeouts). Labels such as O1 name the invariants in `docs/architecture.md`.
//!
//! # The log
//!
//! Any replica accepts writes. Its *proxies* group the commands of many clients into *batches*. A batch's *payload*
//! holds the commands. Its small *header* holds an id, a checksum, a time and a digest of each key. Only headers go
//! through the leader and into the replicated log, where a position is called an *instance*. Payloads go straight to
//! every replica, so the leader does not relay the data.
//!
//! An entry is *accepted* by a replica that has it in its write-ahead log (WAL), *decided* once a quorum has accepted
//! it from the same leader, and *executed* when it has been applied to the state. A decided entry never changes.
//!
//! # Electing a leader
//!
//! Replicas exchange heartbeats in rounds. One that reaches a quorum but no leader takes a *ballot*, a unique number
//! above all that it has seen, and sends it in a `Prepare`. A peer that has promised no higher ballot answers with a
//! `Promise` to reject lower ones, and with the entries that the candidate lacks. Like every vote, a promise is durable
//! before it is sent (O2).
//!
//! With promises from a quorum, the candidate leads. It adopts the log that was accepted under the highest ballot, the
//! longest if there are several, and *syncs* its followers to it. That log has every decided entry, because the quorum
//! that accepted the entry overlaps the quorum that has promised. For the same reason, the old leader can decide
//! nothing new. Unlike in Raft, a replica needs no complete log to win. A follower also takes over from a leader
//! that is still recovering, and from one that reaches fewer members than it does.
//!
//! # Writing
//!
//! ```text
//! follower with the client            leader                   other follower
//!     |-- payload, header ------------->|                            |    1
//!     |-- payload -------------------------------------------------->|
//!     |<--------------- AcceptDecide ---|--- AcceptDecide ---------->|    2
//! WAL write                         WAL write                    WAL write
//!     |-- Accepted -------------------->|<---------------- Accepted -|    3
//!     |<--------------------- Decide ---|--- Decide ---------------->|    4
//! execute, reply                     execute                      execute
//! ```
//!
//! 1. The client's replica sends the payload to all peers, and proposes the header to the leader.
//! 2. The leader gives the header the next instance.
//! 3. Each replica accepts the header once it also has the payload, which it fetches if necessary. A decided batch
//!    therefore survives the loss of any minority (O1). Whatever arrives during one WAL write shares the next.
//! 4. When a quorum has accepted, all replicas execute the batch. Commands on different keys may run
//!    [in parallel](parallelizer), with the result of running in order (E1).
//!
//! A replica proposes an unanswered batch again, for example to a new leader. The log may then hold it twice, but its
//! id lets it execute only once (O3). A write that fails is either [refused](batch::Refusal), and will never execute,
//! or [uncertain](batch::WriteError::Uncertain), because it may still be decided.
//!
//! Scripts need not be deterministic, so they never enter the log (L1). The leader runs them on the state at the end of
//! its log, and orders their writes with a *guard*, which aborts them if they get any instance but the next (L2).
//!
//! # Reading
//!
//! A replica's state may be stale, and a leader may have been replaced without knowing it. A linearizable read
//! therefore asks the leader for a *read index*, an instance that covers every acknowledged write. The leader releases
//! it once a quorum has confirmed, after the read arrived, that it has promised no higher ballot. The replica executes
//! the writes to the read's keys up to that index, and answers from its own state. Nothing is logged.
//!
//! # Checkpoints and recovery
//!
//! From time to time the leader orders a *marker*, at which every replica makes its state durable as a *checkpoint*.
//! Each trims its log below its own checkpoint, so a dead peer cannot make the log grow.
//!
//! A restarted replica has its checkpoint, its votes and a backlog. It serves clients before it has caught up: the
//! digests in the headers show which old commands a request depends on, and it executes those first (R1). If it has
//! missed much, a *hand-off* replaces the replay: a peer, the *donor*, sends the keys that have changed, beginning with
//! those that clients wait for. The last resort is a copy of a whole checkpoint. See [`recovery`].
//!
//! A replica that has lost its disk has also forgotten its promises. It votes again only after the others have decided
//! a *barrier* entry under a new ballot, which makes those promises irrelevant (O4).
//!
//! # Changing the members
//!
//! A *stop sign* is the last entry of a configuration. It adds or removes one replica, so old and new quorums overlap.
//! The new members continue the log with the next instance, and an added one joins as if it had lost its disk.
//!
//! # The code
//!
//! [`paxos`] wraps the `omnipaxos` crate in the rules of `docs/internals/consensus.md`, and does no IO. A [`node`] adds
//! the WAL, execution and recovery, and is still deterministic, so a simulator can drive it. The [`runtime`] adds
//! threads and sockets. Callers start at [`runtime::Replica`].
//!
//! Each module imports only from the rows below it.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`moves`] | Moving slots between shards |
//! | [`restore`] | Offline restore |
//! | [`runtime`] | The threads that drive a node, and the handle that callers use |
//! | [`log_reader`] | Reading the log back from the WAL |
//! | [`node`] | A replica as a state machine, with health, membership, flow control and the donor |
//! | [`recovery`] | Catching up while serving clients |
//! | `core` | Ordering, in-order execution, checkpoints and reads |
//! | [`parallelizer`] | Execution of commands in parallel where their keys do not conflict |
//! | [`cluster`] | Bootstrap, replica statuses, and the consensus state in checkpoints |
//! | [`repair_log`] | The recent repairs of corrupt files |
//! | [`batch`], [`transport`] | Payloads; peer connections |
//! | [`paxos`] | Consensus, without IO |
//! | [`types`] | Headers, addresses, alarms, metrics and the wire version |
//! | [`constants`], `thread` | Timeouts and size limits; named threads and reader threads |

pub mod batch;
pub mod cluster;
pub mod constants;
mod core;
#[cfg(test)]
mod golden;
pub mod log_reader;
pub mod moves;
pub mod node;
pub mod parallelizer;
pub mod paxos;
pub mod recovery;
pub mod repair_log;
pub mod restore;
pub mod runtime;
mod thread;
pub mod transport;
pub mod types;
