//! Nodes on simulated disks, in one thread: nothing happens but what a test lets happen.

mod ahead;
mod alone;
mod behind;
mod checkpoints;
mod clocks;
mod cluster;
mod cold;
mod comeback;
mod crew;
mod cycle;
mod digests;
mod garbage;
mod handoff;
mod helpers;
mod hindered;
mod jumps;
mod learner;
pub(in crate::node) mod logged;
mod members;
mod overwrites;
mod parts;
mod questions;
mod reads;
mod replay;
mod slicing;
mod unread;
mod wide;
