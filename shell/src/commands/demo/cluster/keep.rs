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
pub fn keep(members: &mut Members, signal: &AtomicUsize) -> Result<(), DemoError> {
    let sentinels = members.enable_sentinels();
    (0..MEMBERS).try_for_each(|member| members.start_again(member))?;
    let (addresses, consoles) = (members.addresses(), members.consoles());
    let port = addresses[0].rsplit(':').next().unwrap_or_default();
    say("\nThe cluster is running again.");
    for (member, console) in consoles.iter().enumerate() {
        let process = members.process(member).unwrap_or_default();
        step(&format!("replica {}", member + 1), &format!("{}, process {process}, {console}", addresses[member]));
    }
    step("sentinels", &format!("{}, master name skink", sentinels.join(",")));
    say(&format!("\n  skink shell --connect {}", addresses.join(",")));
    say(&format!("  redis-cli -p {port}\n  redis-benchmark -p {port} -t set,get -r 1000000 -l"));
    say(&format!("\nKill a replica and watch its console: it is restarted after {} s.", DOWNTIME.as_secs()));
    say("Ctrl-C stops the cluster and deletes its data.");
    let wait = |duration| until(duration, signal, &|| false).is_ok();
    while wait(POLL_INTERVAL) {
        for member in 0..MEMBERS {
            if members.has_exited(member) && wait(DOWNTIME) {
                let outcome = match members.start_again(member) {
                    Ok(()) => format!("restarted as process {}", members.process(member).unwrap_or_default()),
                    Err(error) => format!("stays down: {error}"),
                };
                step(&format!("replica {}", member + 1), &outcome);
            }
        }
    }
    Ok(())
}
