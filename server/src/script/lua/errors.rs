//! Gives errors the form that they have in Redis, both for a script that catches them and for the client.

use super::limits::{abort, out_of_memory, root_cause};
use super::{Abort, Sha};
use crate::util::hex;
use mlua::{Error, Lua, Value};
use std::borrow::Cow;

/// The chunk name of every script.
pub(super) const SCRIPT_CHUNK: &str = "@user_script";
/// The chunk name of the prelude.
pub(super) const PRELUDE_CHUNK: &str = "=skink_prelude";
/// Maximum length of the text that a script puts into an error reply or a log line, in bytes.
const MAX_EXCERPT_LEN: usize = 16 << 10;

pub(super) fn excerpt(text: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&text[..text.len().min(MAX_EXCERPT_LEN)])
}

/// The message handler of every protected call. Returns the error as a script may see it, or aborts the script if an
/// allocation failed.
pub(super) fn translate(lua: &Lua, error: Value) -> mlua::Result<Value> {
    let (line, message) = match &error {
        // Level 0 is this handler, level 1 the Rust function that failed, and level 2 its caller.
        Value::Error(error) => match root_cause(error) {
            Error::MemoryError(_) | Error::StackError => return Err(out_of_memory(lua)),
            Error::RuntimeError(text) => (line_at(lua, 2), text.split("\nstack traceback:").take(1).collect()),
            Error::FromLuaConversionError { from, .. } => {
                (line_at(lua, 2), format!("bad argument (unexpected {from})"))
            }
            other => (line_at(lua, 2), other.to_string()),
        },
        Value::String(text) => match &*excerpt(&text.as_bytes()) {
            // Luau reports these two conditions only by their texts. The second may hide the first.
            "not enough memory" => return Err(out_of_memory(lua)),
            "error in error handling" => {
                let text = "ERR script ran out of memory or stack while it handled an error, and had no effect; \
                            use less of them";
                return Err(abort(lua, Abort(text.into())));
            }
            text if text.ends_with("resulting string too large") || text.ends_with("error: block too big") => {
                return Err(out_of_memory(lua));
            }
            text if text.ends_with("attempt to modify a readonly table") => (None, text.replace("attempt", "Attempt")),
            text => match text.strip_prefix(&PRELUDE_CHUNK[1..]).and_then(|rest| rest.split_once(' ')) {
                Some((_, message)) => (current_line(lua), message.to_owned()),
                None => return Ok(error),
            },
        },
        _ => return Ok(error),
    };
    let position = line.map(|line| format!("user_script:{line}: ")).unwrap_or_default();
    lua.create_string(position + &message).map(Value::String)
}

/// Returns the line that the script is executing, below the few frames of the prelude and the libraries.
pub(super) fn current_line(lua: &Lua) -> Option<usize> {
    (1..16).find_map(|level| line_at(lua, level))
}

fn line_at(lua: &Lua, level: usize) -> Option<usize> {
    lua.inspect_stack(level, |frame| {
        if frame.source().source.as_deref() == Some(SCRIPT_CHUNK) { frame.current_line() } else { None }
    })?
}

/// Returns the reply for an error that the script did not catch.
pub(super) fn reply(message: &Value, sha: &Sha, line: Option<usize>) -> String {
    let message = message.as_string().map(|message| message.as_bytes());
    let message = excerpt(message.as_deref().unwrap_or(b"ERR unknown error"));
    format!("{message} script: {}, on {SCRIPT_CHUNK}:{}.", hex(sha), line.unwrap_or(1))
}
