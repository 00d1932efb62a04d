//! Closed-loop writers that run until the server is killed.

use crate::client::{Client, Reply};
use crate::commands::demo::ledger::Ledger;
use crate::commands::demo::{DemoError, TIMEOUTS};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// State shared by all clients.
#[derive(Debug)]
pub struct Load {
    address: String,
    acknowledged: AtomicU64,
    /// Set just before the server is killed, after which connection errors are expected.
    end_is_near: AtomicBool,
    /// Tells the clients to stop.
    ended: AtomicBool,
}

/// A guard that stops the clients when dropped.
pub struct EndOnDrop<'a>(&'a Load);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.ended.store(true, Ordering::Relaxed);
    }
}

impl Load {
    /// Creates a load for the server at `address`.
    pub fn new(address: String) -> Load {
        Load {
            address,
            acknowledged: AtomicU64::new(0),
            end_is_near: AtomicBool::new(false),
            ended: AtomicBool::new(false),
        }
    }

    /// Returns the total number of acknowledged writes.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Announces that the server is about to be killed, so that clients treat connection errors as the end of the run.
    pub fn expect_the_end(&self) {
        self.end_is_near.store(true, Ordering::SeqCst);
    }

    /// Returns a guard that stops the clients when dropped.
    pub fn end_on_drop(&self) -> EndOnDrop<'_> {
        EndOnDrop(self)
    }

    /// Runs one client: writes its keys in a loop and records each send and acknowledgement in `ledger`.
    ///
    /// # Errors
    /// Fails if the server rejects a write, or the connection fails before the kill.
    pub fn write(&self, mut ledger: Ledger) -> Result<Ledger, DemoError> {
        match self.write_until_the_end(&mut ledger) {
            // The flag is set before the kill, so a client that sees the kill's effect also sees the flag.
            Err(DemoError::Client(_)) if self.end_is_near.load(Ordering::SeqCst) => Ok(ledger),
            Err(error) => Err(error),
            Ok(()) => Ok(ledger),
        }
    }

    fn write_until_the_end(&self, ledger: &mut Ledger) -> Result<(), DemoError> {
        let mut client = Client::connect(&self.address, TIMEOUTS)?;
        loop {
            for index in 0..ledger.len() {
                if self.ended.load(Ordering::Relaxed) {
                    return Ok(());
                }
                let (key, value) = (ledger.key_name(index), ledger.send(index));
                match client.request(&[b"SET", key.as_bytes(), &value])? {
                    Reply::Status(status) if status == "OK" => {}
                    reply => return Err(DemoError::Unexpected { request: "SET", reply: reply.to_string() }),
                }
                ledger.acknowledge(index);
                self.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}
