//! Dot commands, which the shell handles itself.

use super::render::Mode;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

/// The interval of `.watch` unless one is given.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// A parsed dot command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DotCommand {
    /// `.at POINT`; no point stands for the present.
    At(Option<String>),
    /// `.help [TOPIC]`
    Help(Option<String>),
    /// `.read FILE`
    Read(PathBuf),
    /// `.output [FILE]`; no file stands for stdout.
    Output(Option<PathBuf>),
    /// `.quit` or `.exit`
    Quit,
    /// `.mode NAME`
    Mode(Mode),
    /// `.tables [PATTERN]`
    Tables(Vec<u8>),
    /// `.timing on|off`
    Timing(bool),
    /// `.pager on|off`
    Pager(bool),
    /// `.use N`; the server checks the number.
    Use(String),
    /// `.watch [SECONDS] [TEXT]`; an empty text stands for the previous request.
    Watch(Duration, Vec<u8>),
}

/// Names that the editor completes.
pub const DOT_COMMANDS: [&str; 11] =
    [".at", ".help", ".mode", ".output", ".pager", ".quit", ".read", ".tables", ".timing", ".use", ".watch"];

/// Parses a line that starts with a dot. The error describes the expected input.
pub fn parse(line: &[u8]) -> Result<DotCommand, String> {
    let text = String::from_utf8_lossy(line);
    let words: Vec<&str> = text.trim_end_matches(';').split_whitespace().collect();
    match words.as_slice() {
        [".at", now] if now.eq_ignore_ascii_case("now") => Ok(DotCommand::At(None)),
        [".at", point] => Ok(DotCommand::At(Some(point.trim_matches(['\'', '"']).into()))),
        [".at", ..] => Err("expected .at last, .at now, or a number or name from SHOW RESTORE POINTS;".to_string()),
        [".help"] => Ok(DotCommand::Help(None)),
        [".help", topic, ..] => Ok(DotCommand::Help(Some((*topic).to_string()))),
        [".read"] => Err("expected .read FILE".to_string()),
        [".read", ..] => path(line.strip_prefix(b".read").unwrap_or(line)).map(DotCommand::Read),
        [".output"] | [".output", "stdout" | "off"] => Ok(DotCommand::Output(None)),
        [".output", first, ..] if first.starts_with(['|', '>']) => Err("expected .output FILE".to_string()),
        [".output", ..] => path(line.strip_prefix(b".output").unwrap_or(line)).map(|it| DotCommand::Output(Some(it))),
        [".quit" | ".exit"] => Ok(DotCommand::Quit),
        [".tables"] => Ok(DotCommand::Tables(b"%".into())),
        [".tables", ..] => Ok(DotCommand::Tables(argument(line.strip_prefix(b".tables").unwrap_or(line)).into())),
        [".schema", ..] => Err("there is no schema; DESCRIBE 'user:%'; shows the columns of a table".to_string()),
        [".timing", "on"] => Ok(DotCommand::Timing(true)),
        [".timing", "off"] => Ok(DotCommand::Timing(false)),
        [".timing", ..] => Err("expected .timing on or .timing off".to_string()),
        [".pager", state @ ("on" | "off")] => Ok(DotCommand::Pager(*state == "on")),
        [".pager", ..] => Err("expected .pager on or .pager off".to_string()),
        [".use"] => Err("expected .use N, with a database number from 0 to 15".to_string()),
        [".use", number @ ..] => Ok(DotCommand::Use(number.join(" "))),
        [".watch", ..] => watch(line.strip_prefix(b".watch").unwrap_or(line).trim_ascii()),
        [".mode", name] if let Some(mode) = mode(name) => Ok(DotCommand::Mode(mode)),
        [".mode", ..] => Err("expected .mode table, vertical, list, csv, raw or json".to_string()),
        [name, ..] => Err(format!("unknown command {name}; type .help for a list")),
        [] => Err("expected a command; type .help for a list".to_string()),
    }
}

/// Parses the arguments of `.watch`.
fn watch(rest: &[u8]) -> Result<DotCommand, String> {
    if !matches!(rest, [b'0'..=b'9' | b'.' | b'-', ..]) {
        return Ok(DotCommand::Watch(WATCH_INTERVAL, rest.to_vec()));
    }
    let len = rest.iter().take_while(|byte| !byte.is_ascii_whitespace() && **byte != b';').count();
    let (seconds, text) = rest.split_at(len);
    match String::from_utf8_lossy(seconds).parse::<f64>() {
        Ok(seconds @ 0.01..=86_400.0) => Ok(DotCommand::Watch(Duration::from_secs_f64(seconds), text.to_vec())),
        _ => Err("expected .watch [SECONDS] [TEXT], with 0.01 to 86400 seconds".to_string()),
    }
}

/// Takes the rest of a line as one argument, without a final semicolon or enclosing quotes.
fn argument(rest: &[u8]) -> &[u8] {
    match rest.strip_suffix(b";").unwrap_or(rest).trim_ascii() {
        [b'\'', inner @ .., b'\''] | [b'"', inner @ .., b'"'] => inner,
        bare => bare,
    }
}

/// Takes the rest of a line as a local path.
fn path(rest: &[u8]) -> Result<PathBuf, String> {
    let path = PathBuf::from(OsStr::from_bytes(argument(rest)));
    skink_protocol::files::check_local_path(&path).map(|()| path.clone()).map_err(|error| error.to_string())
}

fn mode(name: &str) -> Option<Mode> {
    Mode::ALL.into_iter().find(|mode| mode.name() == name)
}

#[cfg(test)]
mod tests {
    use super::{DOT_COMMANDS, DotCommand, Duration, parse};
    use crate::repl::render::Mode;

    #[test]
    fn parses_commands_and_reports_errors() {
        assert_eq!(parse(b".mode  json;"), Ok(DotCommand::Mode(Mode::Json)));
        assert_eq!(parse(b".timing off"), Ok(DotCommand::Timing(false)));
        assert_eq!(parse(b".exit"), Ok(DotCommand::Quit));
        assert!(parse(b".mode xml").unwrap_err().contains("raw or json"));
        assert!(parse(b".timing").unwrap_err().contains("on or"));
        assert!(parse(b".indexes").unwrap_err().contains("unknown command .indexes"));
        assert_eq!(parse(b".watch 0.5 GET k"), Ok(DotCommand::Watch(Duration::from_millis(500), b" GET k".into())));
        assert!([".watch 0", ".watch -1", ".watch 1e99", ".watch 2x"].iter().all(|it| parse(it.as_bytes()).is_err()));
        assert!(parse(b".\xff").is_err());
    }

    #[test]
    fn completed_commands_exist() {
        for name in DOT_COMMANDS {
            let outcome = parse(name.as_bytes());
            assert!(!outcome.is_err_and(|error| error.starts_with("unknown command")), "{name}");
        }
    }
}
