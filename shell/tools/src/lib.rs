//! The tools that are clients of a server. They reach it only through the protocol, and cannot use a replica's code.
//!
//! Each module imports only from the rows below it.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`status`], [`undo`] | `skink status` and `skink undo` |
//! | [`export`], [`import`], [`membership`], [`slots`], [`upgrade`] | The other subcommands |
//! | [`repl`] | The interactive shell |
//! | [`arguments`] | Their command lines |
//! | [`client`], [`dump`], [`members`] | The RESP client; the formats of export and import; lists of replicas |
//! | [`terminal`] | Tables, numbers, progress and error reports |

pub mod arguments;
pub mod client;
pub mod dump;
pub mod export;
pub mod import;
pub mod members;
pub mod membership;
pub mod repl;
pub mod slots;
pub mod status;
pub mod terminal;
pub mod undo;
pub mod upgrade;
