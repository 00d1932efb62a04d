//! Prints errors for users: the failure first, then one line per cause.

use crate::terminal::sanitize::sanitize;
use std::error::Error;
use std::process::ExitCode;

/// Converts a result to the exit code, printing the error if there is one.
pub fn exit_code(result: Result<ExitCode, impl Error>) -> ExitCode {
    match result {
        Ok(code) => code,
        Err(error) => {
            print(&error);
            ExitCode::FAILURE
        }
    }
}

/// Prints a command's result on stdout, and returns an exit code that says whether all of it was written.
pub fn output(text: &str) -> ExitCode {
    use std::io::{ErrorKind, Write};
    let mut out = std::io::stdout();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.kind() == ErrorKind::BrokenPipe => ExitCode::from(128 + 13),
        Err(error) => exit_code(Err(std::io::Error::other(format!("cannot write the results: {error}")))),
    }
}

/// Prints an error and its causes on stderr.
pub fn print(error: &dyn Error) {
    use std::io::Write;
    // If stderr is closed, there is nowhere to report that.
    let _ = std::io::stderr().write_all(error_text(error).as_bytes());
}

/// Returns the text that [`print()`] writes.
pub fn error_text(error: &dyn Error) -> String {
    text("error", error)
}

/// Prints a line about the progress on stderr.
pub fn note(line: &str) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{}", sanitize(line));
}

/// Asks a question on stderr, and returns whether the next line of stdin says yes.
pub fn confirm(question: &str) -> bool {
    note(&format!("{question} [y/N]"));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).is_ok()
        && ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str())
}

/// Prints a warning on stderr.
pub fn warn(warning: &str) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "warning: {}", sanitize(warning));
}

fn text(what: &str, error: &dyn Error) -> String {
    let mut printed = sanitize(&error.to_string());
    let mut text = format!("{what}: {printed}\n");
    let mut cause = error.source();
    while let Some(error) = cause {
        let why = sanitize(&error.to_string());
        // Some errors already include their cause in their own message.
        if !printed.contains(&why) {
            text.push_str(&format!("  because: {why}\n"));
            printed = why;
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::text;
    use std::io;
    use thiserror::Error;

    #[derive(Debug, Error)]
    enum Failure {
        #[error("cannot open the door")]
        Door(#[source] Box<Failure>),
        #[error("turning the key: {0}")]
        Key(#[source] io::Error),
    }

    #[test]
    fn each_cause_is_printed_once() {
        let key = Failure::Key(io::Error::other("it is rusty"));
        let expected = "error: cannot open the door\n  because: turning the key: it is rusty\n";
        assert_eq!(text("error", &Failure::Door(Box::new(key))), expected);
    }
}
