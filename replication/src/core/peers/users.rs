//! The fingerprints of their users that replicas report to each other. Users are not replicated state, so this is how
//! a replica learns that its ACL file differs from a peer's.

use serde::{Deserialize, Serialize};

/// An opaque value that is equal on replicas whose clients have the same users, passwords and permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsersFingerprint(pub [u8; 8]);
