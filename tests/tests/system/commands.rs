//! Tests every command through a real client library, in RESP2 and RESP3, and the ordering guarantees within and
//! between connections.

mod catalog;
mod expiry;
mod reply_modes;
mod statements;
mod transactions;

#[cfg(feature = "second-tier")]
mod bits;
#[cfg(feature = "second-tier")]
mod databases;
#[cfg(feature = "second-tier")]
mod flush;
#[cfg(feature = "second-tier")]
mod keys;
#[cfg(feature = "second-tier")]
mod order;
#[cfg(feature = "second-tier")]
mod search;
#[cfg(feature = "second-tier")]
mod values;

use redis::{Connection, Value};

/// Sends a line of space-separated words as a command, and returns the formatted reply.
fn say(connection: &mut Connection, line: &str) -> String {
    send(connection, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

/// Sends a command and returns the formatted reply.
fn send(connection: &mut Connection, words: &[&[u8]]) -> String {
    let mut command = redis::Cmd::new();
    for word in words {
        command.arg(*word);
    }
    match command.query::<Value>(connection) {
        Ok(value) => shown(&value),
        Err(error) => shown_error(&error),
    }
}

fn shown_error(error: &redis::RedisError) -> String {
    match (error.code(), error.detail()) {
        (Some(code), Some(detail)) => format!("-{code} {detail}"),
        _ => panic!("the connection broke: {error}"),
    }
}

/// Formats a reply as `+status`, `:integer`, `"string"`, `nil`, `[array]`, `{map}` or `-ERROR text`.
fn shown(value: &Value) -> String {
    let list = |values: &[Value]| values.iter().map(shown).collect::<Vec<_>>().join(" ");
    match value {
        Value::Nil => "nil".to_string(),
        Value::Int(number) => format!(":{number}"),
        Value::BulkString(bytes) => format!("\"{}\"", bytes.escape_ascii()),
        Value::SimpleString(text) => format!("+{text}"),
        Value::Double(number) => format!("\"{number}\""),
        Value::Okay => "+OK".to_string(),
        Value::Array(values) | Value::Set(values) => format!("[{}]", list(values)),
        Value::Map(pairs) => {
            let pairs = pairs.iter().map(|(key, value)| format!("{} {}", shown(key), shown(value)));
            format!("{{{}}}", pairs.collect::<Vec<_>>().join(" "))
        }
        Value::ServerError(error) => format!("-{} {}", error.code(), error.details().unwrap_or_default()),
        other => format!("{other:?}"),
    }
}

/// Sends each line and checks its reply. A trailing `...` matches a prefix, and `...` alone matches any non-error.
fn check(connection: &mut Connection, dialogue: &[(&str, &str)]) {
    for (line, expected) in dialogue {
        let reply = say(connection, line);
        let is_right = match expected.strip_suffix("...") {
            Some("") => !reply.starts_with('-'),
            Some(start) => reply.starts_with(start),
            None => reply == *expected,
        };
        assert!(is_right, "{line}: {reply}, not {expected}");
    }
}
