//! Makes every sync of a server take longer, as a network volume does.

use super::System;
use crate::Result;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// The source, the compiler's arguments and the output of a preloaded library, and of a launcher for static programs.
const LIBRARY: [&str; 3] = [include_str!("../../../tests/src/slow_sync.c"), "-shared -fPIC -ldl", "slow_sync.so"];
const LAUNCHER: [&str; 3] = [include_str!("slow_exec.c"), "-pthread", "slow_exec"];

/// The compiled programs that delay syncs. Dropping it removes them.
#[derive(Debug)]
pub struct SlowDisk(TempDir);

impl SlowDisk {
    /// The time added to each sync.
    pub const DELAY: Duration = Duration::from_millis(1);

    /// Compiles the programs. Fails without a C compiler.
    pub fn build() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        for [source, arguments, output] in [LIBRARY, LAUNCHER] {
            fs::write(folder.path().join("source.c"), source)?;
            let mut cc = Command::new("cc");
            cc.current_dir(&folder).args(["-O2", "-o", output, "source.c"]).args(arguments.split(' '));
            if !cc.status().map_err(|error| format!("cc: {error}"))?.success() {
                return Err(format!("cannot compile {output}").into());
            }
        }
        Ok(Self(folder))
    }

    /// Returns the command that runs `program` with delayed syncs.
    pub(super) fn command(&self, system: System, program: &Path) -> Command {
        let [library, launcher] = [LIBRARY, LAUNCHER].map(|[.., output]| self.0.path().join(output));
        // Go makes its system calls without the C library.
        let is_go = system == System::Etcd;
        let mut command = Command::new(if is_go { &launcher } else { program });
        if is_go {
            command.arg(program)
        } else {
            command.env("LD_PRELOAD", library)
        };
        command.env("SLOW_SYNC_US", Self::DELAY.as_micros().to_string());
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[test]
    fn both_methods_delay_every_sync() {
        let (disk, file) = (SlowDisk::build().unwrap(), tempfile::NamedTempFile::new().unwrap());
        for system in [System::Skink, System::Etcd] {
            let start = Instant::now();
            // `output` also waits for the launcher's helper, which holds the pipes.
            let output = disk.command(system, Path::new("sync")).args([file.path(); 100]).output().unwrap();
            assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
            assert!(start.elapsed() >= 100 * SlowDisk::DELAY, "{system:?}");
        }
    }
}
