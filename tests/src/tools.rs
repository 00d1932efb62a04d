//! Runs external programs. A test that needs one is marked `#[ignore]`, and fails if the program is missing.

use std::io::Write;
use std::process::{Command, Output, Stdio};

/// Returns a Python that has `package`, from the `PATH` or the system.
///
/// # Panics
/// Panics if there is none.
pub fn python_with(package: &str) -> &'static str {
    let import = format!("import {package}");
    let has_it = |python: &&str| {
        let found = Command::new(python).args(["-c", &import]).stdin(Stdio::null()).output();
        found.is_ok_and(|output| output.status.success())
    };
    let python = ["python3", "/usr/bin/python3"].into_iter().find(has_it);
    python.unwrap_or_else(|| panic!("the Python package {package} is not installed"))
}

/// Runs a program with `input` on stdin, and returns its stdout.
///
/// # Panics
/// Panics if the program fails.
pub fn run(program: &str, arguments: &[&str], input: &str) -> String {
    let output = output(program, arguments, input);
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{program} {arguments:?}: {}\n{stdout}\n{stderr}", output.status);
    stdout.into_owned()
}

/// Runs a program with `input` on stdin, and returns its exit status and output.
///
/// # Panics
/// Panics if the program cannot be spawned.
pub fn output(program: &str, arguments: &[&str], input: &str) -> Output {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{program} cannot be run: {error}"));
    std::thread::scope(|scope| {
        // Write from a thread, so that long input cannot deadlock. Ignore errors: the program may exit early.
        if let Some(mut stdin) = child.stdin.take() {
            scope.spawn(move || stdin.write_all(input.as_bytes()));
        }
        child.wait_with_output().expect("a child can be waited for")
    })
}
