//! Lua scripts and functions. A connection encodes a request as a call, which the leader runs in a script round.
//!
//! ```text
//! connection --Call--> replica --> the leader's script thread: interpreter --> lua --redis.call--> host --> draft
//! connection <--Answer-- replica <-- once the round's writes have executed
//! ```
//!
//! Only the writes reach the log, so Lua never runs in replay, recovery or a restore (L1).

pub(crate) mod call;
mod functions;
mod host;
pub(crate) mod interpreter;
pub mod lua;
