//! What a server tells about its clients, commands and settings.

mod clients;
mod commands;
mod config;
mod info;
mod statistics;

use skink_tests::Wire;

/// Sends a command whose reply is a string, and returns that string.
fn text(wire: &mut Wire, line: &str) -> String {
    let reply = String::from_utf8(wire.call(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())).unwrap();
    let body = reply.strip_prefix('$').and_then(|rest| rest.split_once("\r\n")?.1.strip_suffix("\r\n"));
    body.unwrap_or_else(|| panic!("{line}: {reply}")).to_string()
}
