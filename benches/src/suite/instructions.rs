//! Instructions per request of Skink and Valkey, which `benches/instructions` counts under Valgrind.

use super::Run;
use crate::Result;
use crate::cluster::System;
use crate::results::Measurement;
use std::process::{Command, Stdio};

const COUNTER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/instructions");

impl Run<'_> {
    /// Counts each workload once, because the counts repeat within about 1 %.
    pub(super) fn instructions(&mut self) {
        let systems = [("skink", System::Skink), ("valkey", System::Valkey)];
        let mut counter = Command::new("python3");
        counter.args([COUNTER, "--report"]).stderr(Stdio::inherit());
        for (name, contender) in self.installed(systems.map(|(name, system)| self.settings.contender(name, system, 1)))
        {
            counter.arg(format!("--{name}")).arg(contender.program);
        }
        if let Err(error) = self.add_counts(&mut counter) {
            self.results.add_failure("skink", &error);
        }
    }

    fn add_counts(&mut self, counter: &mut Command) -> Result<()> {
        let output = counter.output().map_err(|error| format!("cannot run python3: {error}"))?;
        if !output.status.success() {
            return Err("the instructions cannot be counted".into());
        }
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let [server, workload, count] = line.split(' ').collect::<Vec<_>>()[..] else {
                return Err(format!("unexpected line from the counter: {line}").into());
            };
            self.results.add(server, Measurement::new(workload.to_lowercase(), "instructions", count.parse()?));
        }
        Ok(())
    }
}
