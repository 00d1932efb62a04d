//! Dot commands, which the shell handles itself: `.help`, `.mode`, `.timing`, `.quit`.

use super::render::Mode;

/// A parsed dot command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DotCommand {
    /// `.help`
    Help,
    /// `.quit` or `.exit`
    Quit,
    /// `.mode table|list|json`
    Mode(Mode),
    /// `.timing on|off`
    Timing(bool),
}

/// Names that the editor completes.
pub const DOT_COMMANDS: [&str; 4] = [".help", ".mode", ".quit", ".timing"];

/// The output of `.help`.
pub const HELP: &str = "\
Statements end with a semicolon. Keywords are case-insensitive; strings are 'quoted' or hex, as in X'00ff':
  CREATE 'user:1' = 'Ann' [EXPIRE 60s];       fails if the key exists
  READ 'user:1', 'user:2';
  READ WHERE KEY LIKE 'user:%' LIMIT 10;      in key order; also =, <, <=, >, >=, BETWEEN, joined by AND
  READ STALE 'user:1';                        reads this replica's local state, which may lag
  COUNT [WHERE KEY LIKE 'user:%'];
  UPDATE 'user:1' = 'Bob' [EXPIRE 60s | EXPIRE NEVER] [IF VALUE = 'Ann' | IF REVISION = 42];
  UPSERT 'user:1' = 'Bob';                    creates or updates
  DELETE 'user:1' [IF VALUE = 'Bob'];
  INCREMENT 'visits' [BY -5];
  BEGIN; ...; COMMIT;                         an atomic transaction
  EXPLAIN <statement>;   SHOW STATUS | REPLICAS | ALARMS | SEGMENTS | CHECKPOINTS | RECOVERY | CONFIG;
  CHECKPOINT [HOLD <seconds> | RELEASE];
  BACKUP TO 'name';                           creates a backup in the server's backup directory
Any other line is a Redis command: GET user:1, INFO, SCAN 0, ...
Shell commands:
  .mode table|list|json    sets the output format
  .timing on|off           shows or hides the elapsed time
  .help   .quit
";

/// Parses a line that starts with a dot. The error describes the expected input.
pub fn parse(line: &[u8]) -> Result<DotCommand, String> {
    let line = String::from_utf8_lossy(line);
    let words: Vec<&str> = line.trim_end_matches(';').split_whitespace().collect();
    match words.as_slice() {
        [".help"] => Ok(DotCommand::Help),
        [".quit" | ".exit"] => Ok(DotCommand::Quit),
        [".timing", "on"] => Ok(DotCommand::Timing(true)),
        [".timing", "off"] => Ok(DotCommand::Timing(false)),
        [".timing", ..] => Err("expected .timing on or .timing off".to_string()),
        [".mode", name] if let Some(mode) = mode(name) => Ok(DotCommand::Mode(mode)),
        [".mode", ..] => Err("expected .mode table, .mode list or .mode json".to_string()),
        [name, ..] => Err(format!("unknown command {name}; type .help for a list")),
        [] => Err("expected a command; type .help for a list".to_string()),
    }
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
        assert!(parse(b".mode xml").unwrap_err().contains(".mode json"));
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
