//! External programs that tests use if they are installed.

use std::io::Write;
use std::process::{Command, Output, Stdio};

/// If this variable is set, as in CI, a missing program fails the test instead of skipping it.
const NO_SKIP: &str = "SKINK_TESTS_NO_SKIP";

/// Reports that a test is skipped, and why.
///
/// # Panics
/// Panics if `SKINK_TESTS_NO_SKIP` is set.
pub fn skip(why: &str) {
    assert!(std::env::var_os(NO_SKIP).is_none(), "{NO_SKIP} is set, and {why}");
    forbidden(why);
}

/// Reports that a test is skipped for lack of privileges or kernel support. This is allowed even in CI.
pub fn forbidden(why: &str) {
    // Bypass `eprintln!`, whose output the test harness shows only for failed tests.
    let _ = writeln!(std::io::stderr(), "skipped: {why}");
}

/// Returns whether a program can be run.
pub fn can_run(program: &str) -> bool {
    let found = Command::new(program).arg("--version").stdin(Stdio::null()).output();
    found.is_ok_and(|output| output.status.success())
}

/// Returns whether a program can be run, and reports the test as skipped if not.
///
/// # Panics
/// Panics if the program is missing and skipping is disabled.
pub fn is_there(program: &str) -> bool {
    let is_there = can_run(program);
    if !is_there {
        skip(&format!("{program} is not installed"));
    }
    is_there
}

/// Returns a Python that has `package`, from the `PATH` or the system. Reports the test as skipped if there is none.
///
/// # Panics
/// Panics if there is none and skipping is disabled.
pub fn python_with(package: &str) -> Option<&'static str> {
    let import = format!("import {package}");
    let has_it = |python: &&str| {
        let found = Command::new(python).args(["-c", &import]).stdin(Stdio::null()).output();
        found.is_ok_and(|output| output.status.success())
    };
    let python = ["python3", "/usr/bin/python3"].into_iter().find(has_it);
    if python.is_none() {
        skip(&format!("the Python package {package} is not installed"));
    }
    python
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
        .unwrap_or_else(|error| panic!("{program} can't be run: {error}"));
    std::thread::scope(|scope| {
        // Write from a thread, so that long input cannot deadlock. Ignore errors: the program may exit early.
        if let Some(mut stdin) = child.stdin.take() {
            scope.spawn(move || stdin.write_all(input.as_bytes()));
        }
        child.wait_with_output().expect("a child can be waited for")
    })
}
