//! `skink demo --keep`: runs the cluster until a signal arrives, and restarts the replicas that the user kills.

use super::members::{MEMBERS, Members};
use super::round::until;
use crate::commands::demo::DemoError;
use crate::commands::demo::report::{say, step};
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

/// How long a killed replica stays down, so that it has something to catch up on.
const DOWNTIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Restarts the stopped cluster, says how to use it, and returns after a signal.
pub fn keep(clusters: &mut [Members], signal: &AtomicUsize) -> Result<(), DemoError> {
    let sentinels = if let [members] = clusters { Some(members.enable_sentinels()) } else { None };
    for members in &mut *clusters {
        (0..MEMBERS).try_for_each(|member| members.start_again(member))?;
    }
    say("\nThe cluster is running again.");
    for members in &*clusters {
        for (member, (address, console)) in members.addresses().iter().zip(members.consoles()).enumerate() {
            let process = members.process(member).unwrap_or_default();
            step(&format!("replica {}", members.name(member)), &format!("{address}, process {process}, {console}"));
        }
    }
    sentinels.iter().for_each(|sentinels| step("sentinels", &format!("{}, master name skink", sentinels.join(","))));
    let addresses = clusters[0].addresses();
    let port = addresses[0].rsplit(':').next().unwrap_or_default();
    say(&format!("\n  skink shell --connect {}", addresses.join(",")));
    let (cli, benchmark) = if sentinels.is_some() { ("", "") } else { (" -c", " --cluster") };
    if sentinels.is_none() {
        say(&format!("  skink status --connect {}", addresses.join(",")));
    }
    say(&format!("  redis-cli{cli} -p {port}\n  redis-benchmark{benchmark} -p {port} -t set,get -r 1000000 -l"));
    say(&format!("\nKill a replica and watch its console: it is restarted after {} s.", DOWNTIME.as_secs()));
    say("Ctrl-C stops the cluster and deletes its data.");
    let wait = |duration| until(duration, signal, &|| false).is_ok();
    while wait(POLL_INTERVAL) {
        for (cluster, member) in (0..clusters.len()).flat_map(|at| (0..MEMBERS).map(move |member| (at, member))) {
            let members = &mut clusters[cluster];
            if members.has_exited(member) && wait(DOWNTIME) {
                let outcome = match members.start_again(member) {
                    Ok(()) => format!("restarted as process {}", members.process(member).unwrap_or_default()),
                    Err(error) => format!("stays down: {error}"),
                };
                step(&format!("replica {}", members.name(member)), &outcome);
            }
        }
    }
    Ok(())
}
