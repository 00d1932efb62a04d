//! The Skink server: accepts client connections and submits their commands to the replica.

mod admission;
mod alarms;
mod auth_throttle;
mod backup_dir;
mod config;
mod connection;
mod encryption;
mod http;
mod information;
mod io_thread;
mod limits;
mod metrics;
mod passwords;
mod proxy;
mod reception;
pub mod redis;
pub mod resp;
mod seldom;
mod server;
mod socket;
mod source;
pub mod statement;
mod watched;

pub use config::ServerConfig;
pub use encryption::{Certificate, CertificateError, cryptography};
pub use limits::{check_offline_memory, reserve_descriptors};
pub use passwords::PasswordError;
pub use server::{Reloader, RunningServer, StartError, Stopper, start};
