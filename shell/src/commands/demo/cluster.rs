//! The cluster demo: three local replicas, two of which are killed in turn under load, and one corrupted.
//!
//! ```text
//! start three -> load -> kill -9 the leader, load continues -> restart it: first correct reply, caught up
//!                     -> kill -9 a follower, load continues -> restart it: first correct reply, caught up
//!                     -> flip a bit in a follower's segment file, load continues -> it repairs itself
//!  -> stop the load -> read every key on every replica, linearizable and stale -> SIGTERM -> verify
//! ```

mod corruption;
mod keep;
mod load;
mod members;
mod pace;
mod round;
mod screen;
mod watch;

use super::check::{Reads, check};
use super::ledger::{Ledger, VALUE_LEN};
use super::report::{ms, rate, say, step, summary};
use super::{DemoError, client_keys, interrupted, server_options, show_options, verify};
use crate::commands::verify::bytes;
use crate::config::cli::DemoArguments;
use crate::terminal::numbers::thousands;
use load::Load;
use members::{MEMBERS, Members};
use round::{Round, Victim, poll_until, until};
use screen::Screen;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Number of concurrent writers. Each has its own keys, and each replica serves a third of them.
const CLIENTS: u32 = 24;
/// Timeout for electing a leader, and for all replicas to execute the decided log.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the cluster demo.
pub fn play(arguments: &DemoArguments, folder: &Path, signal: &AtomicUsize) -> Result<(), DemoError> {
    say(&format!(
        "{MEMBERS} replicas, {} keys, values of {}, {CLIENTS} clients\ntemporary data in {}\n",
        thousands(u64::from(arguments.keys)),
        bytes(VALUE_LEN as u64),
        folder.display(),
    ));
    let options = server_options(arguments);
    show_options(&options);
    let started = Instant::now();
    let mut members = Members::start(folder, &options)?;
    poll_until("no leader was elected", AGREEMENT_TIMEOUT, signal, || {
        let replicas = members.ask()?;
        Ok(replicas.iter().any(|replica| replica.is_leader()) && replicas.iter().all(|replica| replica.is_serving()))
    })?;
    step("start cluster", &format!("all three replicas serving after {}", ms(started.elapsed())));
    step("web consoles", &members.consoles().join(" "));
    let Outcome { mut ledgers, rounds: [leader, follower], repair, writes } =
        load_with_faults(arguments, &mut members, signal)?;
    check_all(&members, &mut ledgers, signal)?;
    let started = Instant::now();
    members.stop()?;
    step("shut down (SIGTERM)", &format!("all three replicas stopped in {}", ms(started.elapsed())));
    for member in 0..MEMBERS {
        verify(&format!("verify replica {}", member + 1), members.data(member))?;
    }
    let pause = |round: Round| format!("writes paused for {}", ms(round.write_pause));
    let restart =
        |round: Round| format!("answered after {}, caught up after {}", ms(round.first_reply), ms(round.caught_up));
    let findings = [
        ("load", writes),
        ("leader killed", pause(leader)),
        ("  and restarted", restart(leader)),
        ("follower killed", pause(follower)),
        ("  and restarted", restart(follower)),
        ("segment corrupted", format!("repaired after {}, with no wrong answer", ms(repair))),
    ];
    summary(&findings, "Every acknowledged write is present on every replica.");
    if arguments.keep { keep::keep(&mut members, signal) } else { Ok(()) }
}

/// The result of the load.
struct Outcome {
    /// Each client's ledger.
    ledgers: Vec<Ledger>,
    /// The rounds that killed the leader and a follower.
    rounds: [Round; 2],
    /// The time from the corruption of a segment until its repair was durable.
    repair: Duration,
    /// The number of writes and their rate, formatted.
    writes: String,
}

/// Runs the write load while killing two replicas in turn, and corrupting one.
fn load_with_faults(
    arguments: &DemoArguments,
    members: &mut Members,
    signal: &AtomicUsize,
) -> Result<Outcome, DemoError> {
    let load = Load::new(members.addresses());
    let screen = Screen::new();
    let (ledgers, (rounds, repair)) = std::thread::scope(|scope| {
        // Stops the threads on every exit from this scope.
        let _end = load.end_on_drop();
        let (shared, shown) = (&load, &screen);
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let ledger = Ledger::new(client_keys(client, CLIENTS, arguments.keys));
                scope.spawn(move || shared.write(client as usize % MEMBERS, ledger))
            })
            .collect();
        scope.spawn(move || watch::watch(shared, shown));
        let seconds = Duration::from_secs(u64::from(arguments.seconds));
        let is_failed = || clients.iter().any(|client| client.is_finished());
        let play = |victim, members: &mut Members| {
            until(seconds, signal, &is_failed)?;
            round::play(victim, members, &load, &screen, signal, &is_failed)
        };
        let rounds = play(Victim::Leader, members).and_then(|leader| {
            let follower = play(Victim::Follower, members)?;
            until(seconds / 2, signal, &is_failed)?;
            let repair = corruption::play(members, &load, &screen, signal, &is_failed)?;
            Ok(([leader, follower], repair))
        });
        load.finish();
        if rounds.is_err() {
            load.abort();
        }
        let ledgers: Result<Vec<Ledger>, DemoError> =
            clients.into_iter().map(|client| client.join().map_err(|_| DemoError::Panicked)?).collect();
        // A client's error is the root cause of a failed round, so report it first.
        let ledgers = ledgers?;
        rounds.map(|rounds| (ledgers, rounds))
    })?;
    interrupted(signal)?;
    if load.acknowledged() == 0 {
        return Err(DemoError::NothingWritten);
    }
    let writes = rate(load.acknowledged(), load.elapsed());
    step("total load", &writes);
    let retried = load.pace.retried.load(Ordering::Relaxed);
    step("", &format!("{} writes were retried on another replica", thousands(retried)));
    Ok(Outcome { ledgers, rounds, repair, writes })
}

/// Reads every key on every replica: first linearizably, then from local state once all replicas have caught up.
fn check_all(members: &Members, ledgers: &mut [Ledger], signal: &AtomicUsize) -> Result<(), DemoError> {
    let started = Instant::now();
    let mut keys = 0;
    for address in members.addresses() {
        keys += check(&address, ledgers, Reads::Linearizable, signal)?;
    }
    let elapsed = ms(started.elapsed());
    step("read back", &format!("{} values from three replicas in {elapsed}: none lost", thousands(keys as u64)));
    let decided = members.ask()?.iter().map(|replica| replica.decided).max().unwrap_or_default();
    poll_until("a replica did not execute the decided log", AGREEMENT_TIMEOUT, signal, || {
        Ok(members.ask()?.iter().all(|replica| replica.executed >= decided))
    })?;
    for address in members.addresses() {
        check(&address, ledgers, Reads::Stale, signal)?;
    }
    step("read back locally", "each replica also has every value in its local state");
    Ok(())
}
