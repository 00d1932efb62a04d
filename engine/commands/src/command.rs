//! Commands: the operations on the state, as data and as pure functions.
//!
//! ```text
//! command --describe--> keys, their usage, cost --> locks, digests, permissions, admission
//!        '--evaluate (view, time)--> reply + effects --> the caller applies the effects
//! ```
//!
//! Each module imports only those that precede it in this table.
//!
//! | Modules | Contents |
//! | --- | --- |
//! | `sizes`, `range`, `reply`, `settings` and so on | The types that all others share with their callers |
//! | `evaluation` | What a command reads and writes through: views, budgets, effects, and the B+tree of a collection |
//! | `description` | What a command says about itself: its keys, their usage, and its cost model |
//! | [`family`] | The data types: what each command is and does |
//! | `action` | [`Command`], which passes each command to its family |
//! | `plan`, `cost` | A [`Plan`]: a command with its description, worked out once. Its [`Cost`]. |
//! | `execution` | The entry points: one command, a transaction, a draft, a local read |
//!
//! Evaluation reads no clock, uses no randomness and does not depend on hash map order, so replicas that execute the
//! same commands in the same order reach the same state (invariant E2). Nothing takes effect before the evaluation
//! has succeeded, which makes each command atomic.
//!
//! Payloads hold the postcard encoding of these types, so variants and fields are part of the format
//! (`docs/reference/formats.md`). Never add a field. Add a variant at the end, and describe it with a
//! [`ClusterVersion`](crate::version::ClusterVersion) that is not released yet.

mod action;
pub mod cache;
mod cost;
mod description;
mod encoding;
mod evaluation;
mod execution;
pub mod family;
mod notification;
mod ownership;
mod pattern;
mod plan;
mod range;
pub mod rdb;
mod reply;
pub mod restore_point;
mod settings;
mod sizes;

#[cfg(test)]
mod tests;

pub use action::{Action, Apply, Command, Precondition, Transaction};
pub use cost::{Cost, Demand, Excess, Growth, KeyGrowth, Size, Sizes};
#[cfg(any(test, feature = "testing"))]
pub use description::counts as description_counts;
pub use description::{Access, Description, Footprint, Keys, Usage, WriteKind};
pub use encoding::shared::{bytes as shared_bytes, list as shared_list, share};
pub use evaluation::tree::{CheckError, DirtyRecord, LoanState, PrivateTrees, Tree, check_collection};
pub use evaluation::tree::{FieldExpiry, Head, Loan, NodeId, OrphanPart, TreeId, max_record_value_len};
pub use evaluation::view::{RangeView, Stored, View, Walk};
pub use evaluation::{Context, Effect, Effects, Outcome};
pub use execution::attempt::{Attempt, Lender, MAX_LOANS};
pub use execution::evaluate;
pub use execution::key_table::KeyTable;
pub use execution::local_read::ReadTime;
pub use execution::local_read::{read_in_place, read_large, read_local};
pub use execution::pending::PendingWrite;
pub use execution::scanned::read_scanned;
pub use execution::stepwise::Stepwise;
pub use execution::write_set::{MAX_WRITE_SET_LEN, WriteSet};
pub use execution::{evaluate_in_place, evaluate_locally, evaluate_with_work};
pub use family::amount::Amount;
pub use family::bitmap::BitmapCommand;
pub use family::database::{DatabaseCommand, Flush};
pub use family::delivery::DeliveryCommand;
pub use family::double::Double;
pub use family::dump::DumpCommand;
pub use family::float::Float;
pub use family::geo::GeoCommand;
pub use family::hash::HashCommand;
pub use family::hyperloglog::HyperLogLogCommand;
pub use family::keyspace::KeyspaceCommand;
pub use family::list::ListCommand;
pub use family::options::{Condition, Expiry, Unmet};
pub use family::row::{RowCommand, RowOperation};
pub use family::script_index::ScriptId;
pub use family::set::SetCommand;
pub use family::sort::SortCommand;
pub use family::sorted_set::SortedSetCommand;
pub use family::stream::StreamCommand;
pub use family::string::{Put, PutMode, StringCommand};
pub use notification::{EventClass, InvalidNotifications, KeyEvent, Message, Notifications, Publish};
pub use ownership::{Activity, EndedMove, Handover, Move, Ownership, OwnershipChange, Phase, Step};
pub use pattern::{Matcher, Pattern};
pub use plan::{Plan, PlannedKey};
pub use range::{Order, Range, RangeQuery};
pub use reply::sequence::{Form, Item, Sequence};
pub use reply::{CommandError, Corruption, Entry, Reply, Versioned};
pub use settings::AtomicSettings;
pub use settings::{EvaluationSettings, Settings};
pub use sizes::CHUNK_LEN;
pub use sizes::{
    DEFAULT_MAX_VALUE_LEN, ENTRY_MARGIN, FLUSH_ADVICE, HIGHEST_MAX_VALUE_LEN, Limit, MAX_CHANNEL_LEN, MAX_DRAFT_MEMORY,
    MAX_EFFECTS, MAX_KEY_LEN, MAX_KEYS_PER_COMMAND, MAX_RANGE_LIMIT, MAX_REPLY_LEN, MAX_WORK, MAX_WRITTEN_LEN,
    max_entry_len, max_member_len,
};
