//! Invariant checkers, one per file. Each failure message starts with the checker's name.

pub mod acknowledged;
pub mod agreement;
pub mod c1;
pub mod c2;
pub mod c3;
pub mod c4;
pub mod caches;
pub mod e1;
pub mod e2;
pub mod e3;
pub mod expiry;
pub mod jobs;
pub mod linearizability;
pub mod messages;
pub mod o1;
pub mod o2;
pub mod o3;
pub mod o4;
pub mod point_in_time;
pub mod reads;
pub mod refused;
pub mod revisions;
pub mod s2;
pub mod s3;
pub mod scripts;
pub mod settled;
pub mod t4;

/// The state that the checkers keep during a run.
#[derive(Debug, Default)]
pub struct Checkers {
    pub states: s3::States,
    pub heard: reads::Heard,
    pub scripts: scripts::Calls,
}
