//! Dot commands, which the shell handles itself: `.help`, `.mode`, `.read`, `.timing`, `.quit`.

use super::render::Mode;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// A parsed dot command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DotCommand {
    /// `.help [TOPIC]`
    Help(Option<String>),
    /// `.read FILE`
    Read(PathBuf),
    /// `.quit` or `.exit`
    Quit,
    /// `.mode NAME`
    Mode(Mode),
    /// `.timing on|off`
    Timing(bool),
}

/// Names that the editor completes.
pub const DOT_COMMANDS: [&str; 5] = [".help", ".mode", ".quit", ".read", ".timing"];

/// Parses a line that starts with a dot. The error describes the expected input.
pub fn parse(line: &[u8]) -> Result<DotCommand, String> {
    let text = String::from_utf8_lossy(line);
    let words: Vec<&str> = text.trim_end_matches(';').split_whitespace().collect();
    match words.as_slice() {
        [".help"] => Ok(DotCommand::Help(None)),
        [".help", topic, ..] => Ok(DotCommand::Help(Some((*topic).to_string()))),
        [".read"] => Err("expected .read FILE".to_string()),
        [".read", ..] => Ok(DotCommand::Read(path(line.strip_prefix(b".read").unwrap_or(line)))),
        [".quit" | ".exit"] => Ok(DotCommand::Quit),
        [".timing", "on"] => Ok(DotCommand::Timing(true)),
        [".timing", "off"] => Ok(DotCommand::Timing(false)),
        [".timing", ..] => Err("expected .timing on or .timing off".to_string()),
        [".mode", name] if let Some(mode) = mode(name) => Ok(DotCommand::Mode(mode)),
        [".mode", ..] => Err("expected .mode table, vertical, list, csv or json".to_string()),
        [name, ..] => Err(format!("unknown command {name}; type .help for a list")),
        [] => Err("expected a command; type .help for a list".to_string()),
    }
}

/// Takes the rest of a line as a path, without a final semicolon or enclosing quotes.
fn path(rest: &[u8]) -> PathBuf {
    let path = match rest.strip_suffix(b";").unwrap_or(rest).trim_ascii() {
        [b'\'', inner @ .., b'\''] | [b'"', inner @ .., b'"'] => inner,
        bare => bare,
    };
    OsStr::from_bytes(path).into()
}

fn mode(name: &str) -> Option<Mode> {
    Mode::ALL.into_iter().find(|mode| mode.name() == name)
}

#[cfg(test)]
mod tests {
    use super::{DOT_COMMANDS, DotCommand, parse};
    use crate::shell::render::Mode;

    #[test]
    fn parses_commands_and_reports_errors() {
        assert_eq!(parse(b".mode  json;"), Ok(DotCommand::Mode(Mode::Json)));
        assert_eq!(parse(b".timing off"), Ok(DotCommand::Timing(false)));
        assert_eq!(parse(b".exit"), Ok(DotCommand::Quit));
        assert!(parse(b".mode xml").unwrap_err().contains("csv or json"));
        assert!(parse(b".timing").unwrap_err().contains("on or"));
        assert!(parse(b".tables").unwrap_err().contains("unknown command .tables"));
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
