//! The interactive shell: a line editor with multi-line input and persistent history.

use super::complete::StatementHelper;
use super::session::{Outcome, Session};
use super::split::{Splitter, Unit};
use super::{ShellError, print_error};
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

const PROMPT: &str = "skink> ";
const MAX_HISTORY: usize = 10_000;

/// Reads and runs input until the user quits. `whose` precedes the server's address in the greeting.
///
/// # Errors
/// Fails on a terminal I/O error.
pub fn run(session: &mut Session, whose: &str, out: &mut dyn Write) -> Result<ExitCode, ShellError> {
    let version = env!("CARGO_PKG_VERSION");
    writeln!(out, "skink {version}, connected to {whose}{}; type .help for help", session.address())
        .map_err(ShellError::Output)?;
    let config = Config::builder().max_history_size(MAX_HISTORY).map_err(ShellError::Editor)?;
    let config = config.completion_type(CompletionType::List).build();
    let mut editor: Editor<StatementHelper, FileHistory> = Editor::with_config(config).map_err(ShellError::Editor)?;
    editor.set_helper(Some(StatementHelper));
    let history = history_file();
    if let Some(history) = &history {
        // The file does not exist on the first run.
        let _ = editor.load_history(history);
    }
    let outcome = run_session(session, &mut editor, out);
    if let Some(history) = &history
        && let Err(error) = save(&mut editor, history)
    {
        let _ = writeln!(out, "cannot save the history to {}: {error}", history.display());
    }
    outcome
}

fn run_session(
    session: &mut Session,
    editor: &mut Editor<StatementHelper, FileHistory>,
    out: &mut dyn Write,
) -> Result<ExitCode, ShellError> {
    loop {
        let text = match editor.readline(PROMPT) {
            Ok(text) => text,
            // Ctrl-C discards the current input without exiting.
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => return Ok(ExitCode::SUCCESS),
            Err(error) => return Err(ShellError::Editor(error)),
        };
        if !text.trim().is_empty() && !has_password(&text) {
            // Duplicates are rejected, which is intended.
            let _ = editor.add_history_entry(text.trim());
        }
        let mut splitter = Splitter::default();
        splitter.push(text.as_bytes());
        splitter.push(b"\n");
        while let Some(unit) = splitter.next_unit().or_else(|| splitter.finish()) {
            match session.run(&unit, out) {
                Ok(Outcome::Done) => {}
                // The rest of the input may depend on the unit that failed.
                Ok(Outcome::Failed) => break,
                Ok(Outcome::Quit) => return Ok(ExitCode::SUCCESS),
                Err(ShellError::Client(error)) => {
                    print_error(&error);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Returns whether `text` contains `AUTH` or `HELLO ... AUTH`, which must stay out of the history.
fn has_password(text: &str) -> bool {
    let mut splitter = Splitter::default();
    splitter.push(text.as_bytes());
    splitter.push(b"\n");
    std::iter::from_fn(|| splitter.next_unit().or_else(|| splitter.finish())).any(|unit| {
        let Unit::Command(line) = unit else { return false };
        // Split loosely: a line with a quoting error still contains the password.
        let mut words = line.split(|byte| !byte.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        let is_auth = |word: &[u8]| word.eq_ignore_ascii_case(b"AUTH");
        words.next().is_some_and(|first| is_auth(first) || first.eq_ignore_ascii_case(b"HELLO") && words.any(is_auth))
    })
}

/// Returns the history file's path in the XDG data directory, or `None` if the user has no home directory.
fn history_file() -> Option<PathBuf> {
    let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let data = absolute("XDG_DATA_HOME").or_else(|| Some(absolute("HOME")?.join(".local/share")))?;
    Some(data.join("skink/history"))
}

fn save(editor: &mut Editor<StatementHelper, FileHistory>, history: &PathBuf) -> Result<(), ReadlineError> {
    if let Some(folder) = history.parent() {
        std::fs::create_dir_all(folder)?;
    }
    editor.save_history(history)
}

#[cfg(test)]
mod tests {
    use super::has_password;

    #[test]
    fn detects_commands_with_passwords() {
        for text in ["AUTH secret", " auth default 'open", "HELLO 3 AUTH default secret", "COUNT; AUTH secret"] {
            assert!(has_password(text), "{text}");
        }
        for text in ["GET auth", "HELLO 3", "READ 'AUTH x';", ".help auth"] {
            assert!(!has_password(text), "{text}");
        }
    }
}
