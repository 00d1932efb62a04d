//! The subcommands of `skink`, one module each. The interactive shell and `skink certs` are layers below.

pub(crate) mod backup;
pub(crate) mod demo;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod inspect;
pub(crate) mod manual;
pub(crate) mod membership;
pub(crate) mod restore;
pub(crate) mod serve;
pub(crate) mod slots;
pub(crate) mod status;
pub(crate) mod upgrade;
pub(crate) mod verify;
