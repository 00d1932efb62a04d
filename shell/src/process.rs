//! Concerns of the whole process: its log output, and the user that it acts as.

pub(crate) mod logging;
pub(crate) mod ownership;
