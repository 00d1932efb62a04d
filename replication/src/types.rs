//! The values and encodings that all layers of this crate share. They do no IO.

pub mod address;
pub mod alarm;
pub mod deduplication;
pub(crate) mod encoding;
pub mod header;
pub mod metrics;
pub mod wire;
