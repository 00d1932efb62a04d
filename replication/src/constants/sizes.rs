//! The size limits of messages, batches and script calls.
//!
//! Nothing is split across messages: a value must fit in a batch, and a batch in a message. Peers enforce the limits
//! of messages, so raising one of those needs a new cluster version.

use skink_engine::command::{DEFAULT_MAX_VALUE_LEN, HIGHEST_MAX_VALUE_LEN, MAX_KEY_LEN};

/// Maximum body length of a control message or a payload, in bytes. With its frame header, it fills the 64 MiB that a
/// channel queues for one peer.
pub const MAX_BODY_LEN: usize = (64 << 20) - 8;
/// Maximum length of a decoded message, in bytes. A sync of the whole log is smaller.
pub const MAX_PAXOS_MESSAGE_LEN: usize = 256 << 20;
/// Maximum bytes that a batch's header and framing take in the WAL.
pub(crate) const HEADER_RESERVE: usize = 1024;
/// Maximum uncompressed payload length, in bytes. It bounds the memory that decoding a corrupt payload can take.
pub(crate) const MAX_PLAIN_LEN: usize = 1 << 30;
/// Maximum value length in a cluster, in bytes. A value must fit in one message with its key and the framing.
pub(crate) const MAX_CLUSTERED_VALUE_LEN: u32 = 63 << 20;
/// Maximum size of the cache of recent payloads, in bytes. It holds the largest one that a peer can send.
pub(crate) const PAYLOAD_CACHE_BYTES: usize = 64 << 20;
/// The bytes that may wait for the WAL before a leader orders nothing more, and a follower stops receiving. That is
/// more than a replica's proxies have in flight.
pub(crate) const WAL_BUFFER_BYTES: usize = 16 << 20;
/// Maximum proposals per proxy that the leader queues; far more than a proxy has in flight. Further ones are dropped,
/// and the proxy resends them.
pub const MAX_QUEUED_PROPOSALS: usize = 1024;

const _: () = {
    assert!(MAX_BODY_LEN <= MAX_PAXOS_MESSAGE_LEN && MAX_BODY_LEN <= MAX_PLAIN_LEN, "what arrives can be decoded");
    assert!(MAX_BODY_LEN <= PAYLOAD_CACHE_BYTES);
    assert!(DEFAULT_MAX_VALUE_LEN <= MAX_CLUSTERED_VALUE_LEN as usize);
    assert!(MAX_CLUSTERED_VALUE_LEN as usize + MAX_KEY_LEN + HEADER_RESERVE < MAX_BODY_LEN);
    assert!(HIGHEST_MAX_VALUE_LEN + MAX_KEY_LEN + HEADER_RESERVE < MAX_PLAIN_LEN, "a standalone server logs any value");
};

// Scripts

/// The most calls in a submission. It is a small part of a round, which several connections share.
pub const MAX_SUBMISSION_CALLS: usize = 128;
/// The most bytes in a submission, and in the replies of a round. Either fits in a message on a link that is in use.
pub const MAX_CALL_LEN: usize = 60 << 20;
/// A round takes no further submission once it has this many calls, which is more than fit in its time slice.
pub(crate) const MAX_ROUND_CALLS: usize = 1024;
/// No submission is sent while this many bytes are unanswered, so that calls never fill the queue of a link.
pub(crate) const CALL_WINDOW_BYTES: usize = 16 << 20;
/// The bytes of waiting calls at which a replica, or the leader, refuses more. A few of the largest submissions fit.
pub(crate) const MAX_WAITING_BYTES: usize = 256 << 20;

const _: () = {
    assert!(MAX_SUBMISSION_CALLS < MAX_ROUND_CALLS);
    assert!(MAX_CALL_LEN < MAX_BODY_LEN && CALL_WINDOW_BYTES < MAX_BODY_LEN);
    assert!(CALL_WINDOW_BYTES + MAX_CALL_LEN <= MAX_WAITING_BYTES, "one follower cannot fill the leader's queue");
};
