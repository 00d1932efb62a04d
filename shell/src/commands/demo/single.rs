//! `skink demo --single`: demonstrates the durability of a standalone server.
//!
//! ```text
//! start -> concurrent writes -> kill -9 -> restart: first reply, check -> SIGTERM -> restart: first reply, check
//!       -> SIGTERM -> verify -> exit 0 if every acknowledged write is present, otherwise 1
//! ```

mod load;

use super::check::{Reads, check};
use super::ledger::{Ledger, VALUE_LEN};
use super::report::{ms, rate, say, step, summary};
use super::server::{Place, Server};
use super::{DemoError, TIMEOUTS, client_keys, interrupted, is_not_ready, server_options, show_options, verify};
use crate::client::{Client, Reply};
use crate::commands::verify::bytes;
use crate::config::cli::DemoArguments;
use crate::terminal::numbers::thousands;
use indicatif::{ProgressBar, ProgressStyle};
use load::Load;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

/// Number of concurrent writers, each with its own keys.
const CLIENTS: u32 = 16;
/// How long to retry while a restarted server replies that it is not ready.
const FIRST_ANSWER_DEADLINE: Duration = Duration::from_secs(60);

/// Runs the standalone demo.
pub fn play(arguments: &DemoArguments, folder: &Path, signal: &AtomicUsize) -> Result<(), DemoError> {
    say(&format!(
        "{} keys, values of {}, {CLIENTS} clients\ntemporary data in {}\n",
        thousands(u64::from(arguments.keys)),
        bytes(VALUE_LEN as u64),
        folder.display(),
    ));
    let options = server_options(arguments);
    show_options(&options);
    let started = Instant::now();
    let place = Place::new(folder, "data");
    let mut server = start_server(&place, &options)?;
    Client::connect(server.address(), TIMEOUTS)?;
    step("new data directory", &format!("first reply after {}", ms(started.elapsed())));

    let (mut ledgers, writes) = load_and_kill(arguments, &mut server, signal)?;

    let (mut server, after_kill) = restart(&place, &options, &ledgers)?;
    check_all(&server, &mut ledgers, signal)?;
    stop(&mut server)?;
    let (mut server, after_shutdown) = restart(&place, &options, &ledgers)?;
    check_all(&server, &mut ledgers, signal)?;
    stop(&mut server)?;
    verify("verify", &place.data)?;
    let findings = [
        ("load", writes),
        ("restart after kill -9", format!("answered after {}", ms(after_kill))),
        ("restart after SIGTERM", format!("answered after {}", ms(after_shutdown))),
    ];
    summary(&findings, "Every acknowledged write is present.");
    Ok(())
}

/// Runs the write load, kills the server under it, and returns each client's ledger and the formatted throughput.
fn load_and_kill(
    arguments: &DemoArguments,
    server: &mut Server,
    signal: &AtomicUsize,
) -> Result<(Vec<Ledger>, String), DemoError> {
    let load = Load::new(server.address().to_string());
    let seconds = Duration::from_secs(u64::from(arguments.seconds));
    let (ledgers, elapsed) = std::thread::scope(|scope| {
        // Stops the threads on every exit from this scope.
        let _end = load.end_on_drop();
        let shared = &load;
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| scope.spawn(move || shared.write(Ledger::new(client_keys(client, CLIENTS, arguments.keys)))))
            .collect();
        let bar = progress_bar();
        let started = Instant::now();
        while started.elapsed() < seconds && !clients.iter().any(|client| client.is_finished()) {
            interrupted(signal)?;
            bar.set_message(rate(load.acknowledged(), started.elapsed()));
            bar.tick();
            std::thread::sleep(Duration::from_millis(100));
        }
        bar.finish_and_clear();
        load.expect_the_end();
        let elapsed = started.elapsed();
        server.kill()?;
        let ledgers: Result<Vec<Ledger>, DemoError> =
            clients.into_iter().map(|client| client.join().map_err(|_| DemoError::Panicked)?).collect();
        Ok::<_, DemoError>((ledgers?, elapsed))
    })?;
    interrupted(signal)?;
    let writes = rate(load.acknowledged(), elapsed);
    step("load", &writes);
    let in_flight: usize = ledgers.iter().map(Ledger::in_flight).sum();
    step("kill -9 under load", &format!("with {in_flight} writes in flight"));
    if load.acknowledged() == 0 {
        return Err(DemoError::NothingWritten);
    }
    Ok((ledgers, writes))
}

/// Restarts the server on its data directory, and returns it with the time to its first correct reply.
fn restart(place: &Place, options: &[String], ledgers: &[Ledger]) -> Result<(Server, Duration), DemoError> {
    let started = Instant::now();
    let server = start_server(place, options)?;
    let mut client = Client::connect(server.address(), TIMEOUTS)?;
    let Some((ledger, index)) = ledgers.iter().find_map(|ledger| Some((ledger, ledger.an_acknowledged_key()?))) else {
        return Err(DemoError::NothingWritten);
    };
    let key = ledger.key_name(index);
    let value = loop {
        match client.request(&[b"GET", key.as_bytes()])? {
            Reply::Bulk(value) => break Some(value),
            Reply::Null => break None,
            Reply::Error(error) if is_not_ready(&error) && started.elapsed() < FIRST_ANSWER_DEADLINE => {
                std::thread::sleep(Duration::from_millis(1));
            }
            reply => return Err(DemoError::Unexpected { request: "GET", reply: reply.to_string() }),
        }
    };
    let elapsed = started.elapsed();
    ledger.judge(index, value.as_deref()).map_err(|loss| DemoError::Lost {
        checked: 1,
        count: 1,
        examples: loss.to_string(),
    })?;
    step("restart", &format!("first correct reply {} after process start", ms(elapsed)));
    Ok((server, elapsed))
}

fn check_all(server: &Server, ledgers: &mut [Ledger], signal: &AtomicUsize) -> Result<(), DemoError> {
    let started = Instant::now();
    let checked = check(server.address(), ledgers, Reads::Linearizable, signal)?;
    let unanswered = match checked.unanswered_but_done {
        0 => String::new(),
        count => format!("; {count} unacknowledged writes were also executed"),
    };
    let elapsed = ms(started.elapsed());
    step("read back", &format!("{} keys in {elapsed}: none lost{unanswered}", thousands(checked.keys as u64)));
    Ok(())
}

fn stop(server: &mut Server) -> Result<(), DemoError> {
    let started = Instant::now();
    server.stop()?;
    step("shut down (SIGTERM)", &format!("stopped in {}", ms(started.elapsed())));
    Ok(())
}

fn start_server(place: &Place, options: &[String]) -> Result<Server, DemoError> {
    let listen = ["--listen", "127.0.0.1:0"].map(String::from);
    Ok(Server::start(place, &[&listen[..], options].concat())?)
}

/// Creates a spinner, which is drawn only in a terminal.
fn progress_bar() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    // If the template is invalid, keep the default style.
    if let Ok(style) = ProgressStyle::with_template("  {spinner} load                   {msg}") {
        bar.set_style(style);
    }
    bar
}
