//! Looks up keys for completion.
//!
//! Each lookup has a connection of its own, so that it is not queued in the session's `MULTI`, and giving up on it
//! loses no `WATCH`.

use crate::client::{Client, Connector, Reply, Timeouts};
use skink_server::statement::Literal;
use std::sync::mpsc;
use std::time::Duration;

/// The most keys offered. The editor lists 100 candidates without asking.
const MAX_KEYS: usize = 100;
/// The longest time that the prompt waits for keys.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns keys that start with `prefix`, from the server at `address`. Returns none if the lookup fails, is denied or
/// takes too long.
pub fn starting_with(connector: &Connector, address: &str, prefix: &[u8]) -> Vec<Vec<u8>> {
    let escape = |byte: &u8| b"%_\\".contains(byte).then_some(b'\\').into_iter().chain([*byte]);
    let pattern: Vec<u8> = prefix.iter().flat_map(escape).chain([b'%']).collect();
    let selection = format!("READ STALE WHERE KEY LIKE {}", Literal(&pattern));
    let (connector, address) = (connector.clone(), address.to_string());
    let look_up = move || {
        let mut client = connector
            .reconnect(&address, Timeouts { connect: COMPLETION_TIMEOUT, silence: COMPLETION_TIMEOUT })
            .ok()?;
        let mut keys = read(&mut client, &format!("{selection} LIMIT {}", MAX_KEYS - 1))?;
        if keys.len() == MAX_KEYS - 1 {
            // With the last key, the candidates have the same common prefix as all keys that match.
            keys.extend(read(&mut client, &format!("{selection} ORDER BY KEY DESC LIMIT 1"))?);
            keys.dedup();
        }
        Some(keys)
    };
    // Name resolution has no timeout, so the prompt waits for a thread instead.
    let (sender, receiver) = mpsc::channel();
    drop(std::thread::Builder::new().spawn(move || drop(sender.send(look_up()))));
    receiver.recv_timeout(COMPLETION_TIMEOUT).ok().flatten().unwrap_or_default()
}

fn read(client: &mut Client, statement: &str) -> Option<Vec<Vec<u8>>> {
    let Reply::Array(rows) = client.request(&[b"STATEMENT", statement.as_bytes()]).ok()? else { return None };
    let key = |row: &Reply| match row {
        Reply::Array(fields) if let Some(Reply::Bulk(key)) = fields.first() => Some(key.clone()),
        _ => None,
    };
    rows.iter().take(MAX_KEYS).map(key).collect()
}
