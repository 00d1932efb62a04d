//! Output for people: tables, numbers, progress, errors and the sanitizing of untrusted text.

pub(crate) mod live;
pub(crate) mod numbers;
pub(crate) mod progress;
pub(crate) mod report;
pub(crate) mod sanitize;
pub(crate) mod table;
