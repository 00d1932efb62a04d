//! The binary under test, and that of the previous release.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// Returns the path of `skink`, built from the current sources in this test's profile. `SKINK_BINARY` overrides it.
///
/// # Panics
/// Panics if the build fails.
pub fn skink() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| match std::env::var_os("SKINK_BINARY") {
        Some(path) => path.into(),
        None => build(),
    })
}

/// One side of a rolling upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// What `tests/build-previous-release` builds. `SKINK_PREVIOUS_BINARY` overrides it.
    Previous,
    /// The current sources.
    Current,
}

impl Release {
    /// Returns the path of this release's `skink`, which is built if necessary.
    ///
    /// # Panics
    /// Panics if the build fails.
    pub fn binary(self) -> &'static Path {
        static PREVIOUS: OnceLock<PathBuf> = OnceLock::new();
        match self {
            Release::Current => skink(),
            Release::Previous => PREVIOUS.get_or_init(|| {
                let script = concat!(env!("CARGO_MANIFEST_DIR"), "/build-previous-release");
                crate::tools::run(script, &[], "").trim_end().into()
            }),
        }
    }
}

/// Runs `cargo build`, which is a no-op if the binary is current, and returns the path that it reports.
fn build() -> PathBuf {
    let test = std::env::current_exe().expect("the path of this test");
    // The path is target/PROFILE/deps/TEST, with an extra directory when cross-compiling.
    let profile_folder = test.parent().and_then(Path::parent).expect("tests run from cargo's target directory");
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // Remove the package variables that cargo set for this test. The build script of `ring` watches them, so it and all
    // its dependents would be rebuilt here and again in the next outer build.
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    match profile_folder.file_name().and_then(|name| name.to_str()) {
        // Building a test too makes cargo use the same features as the test build, so only the shell needs compiling.
        // That includes `testing`, whose switches and constructors the binary does not use.
        None | Some("debug") => cargo.args(["build", "--workspace", "--bin", "skink", "--test", "tidy"]),
        // The binary that users run. In `release`, the demo may have built it already.
        Some(profile) => cargo.args(["build", "--profile", profile]),
    };
    let output = cargo
        .args(["--message-format", "json"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "skink does not build");
    let messages = String::from_utf8_lossy(&output.stdout);
    let executable = messages.lines().rev().find_map(|line| {
        let (_, rest) = line.split_once("\"executable\":\"")?;
        rest.split_once('"').map(|(path, _)| PathBuf::from(path)).filter(|path| path.ends_with("skink"))
    });
    executable.expect("cargo reports the binary's path")
}
