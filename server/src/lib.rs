//! The Skink server: accepts client connections and submits their commands to the replica.

mod admission;
mod alarms;
mod auth_throttle;
mod backup_dir;
mod bootstrap_listener;
mod config;
mod connection;
mod encryption;
mod hot_reload;
mod http;
mod information;
mod io_thread;
mod limits;
mod log_limiter;
mod metrics;
mod passwords;
mod proxy;
pub mod redis;
pub mod resp;
mod server;
mod socket;
mod source;
pub mod statement;

pub use config::ServerConfig;
pub use encryption::{Certificate, CertificateError, cryptography};
pub use limits::{check_offline_memory, reserve_descriptors};
pub use passwords::PasswordError;
pub use server::{Reloader, RunningServer, StartError, Stopper, start};
