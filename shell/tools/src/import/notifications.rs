//! Copies `notify-keyspace-events`. Without it, an application's handlers of expired keys fall silent, with no error.

use super::gaps::Gap;
use super::keyspace::{Keyspace, concerns_request};
use super::migration::{Failure, Migration};
use super::target::Target;
use super::warnings;
use crate::arguments::Risk;
use crate::dump::pages::{self, PageError};
use crate::terminal::report;
use skink_commands::command::Notifications;

const SETTING: &str = "notify-keyspace-events";

/// What to do with the source's flags.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Only check that they can be copied. The import's own writes must not cause events.
    Check,
    Copy,
}

/// Gives all shards of the destination the flags of all shards of the source. Returns what stands in the way.
pub fn transfer(migration: &mut Migration, step: Step) -> Result<Vec<Gap>, Failure> {
    let mut letters = String::new();
    for source in migration.sources().all() {
        match read(source.keyspace())? {
            Ok(own) if own.contains(['K', 'E']) && !letters.contains(&own) => letters += &own,
            Ok(_) => {}
            Err(_) => warnings::warn(&format!(
                "the source refuses CONFIG GET; if its {SETTING} is set, set the same flags on Skink with CONFIG SET"
            )),
        }
    }
    if letters.is_empty() {
        return Ok(Vec::new());
    }
    let mut gaps = Vec::new();
    let mut add_gap = |reason: String, remedy: &str| {
        let problem = format!("the source has {SETTING} {letters:.50}, but {reason:.300}");
        gaps.push(Gap::new(Risk::DifferentSettings, problem, remedy));
    };
    let (known, lacking): (String, String) =
        letters.chars().partition(|it| it.to_string().parse::<Notifications>().is_ok());
    if !lacking.is_empty() {
        add_gap(format!("Skink lacks the flags {lacking}"), "remove them at the source");
    }
    let flags = known.parse::<Notifications>().expect("each letter is a flag").to_string();
    for shard in 0..migration.targets().all().len() {
        migration.targets().choose(shard);
        let refusal = match migration.ask(read)? {
            Ok(own) if own == flags => None,
            // Setting the value that it has changes nothing, but needs the same permission.
            Ok(own) if own.is_empty() && step == Step::Check => migration.ask(|target| write(target, ""))?,
            Ok(own) if own.is_empty() => {
                report::note(&format!("setting {SETTING} to {flags}"));
                migration.ask(|target| write(target, &flags))?
            }
            Ok(own) => {
                add_gap(format!("the destination has {own}"), "set the same flags there, or clear them");
                None
            }
            Err(reply) => Some(reply),
        };
        if let Some(reply) = refusal {
            add_gap(format!("the destination answered: {reply}"), "allow its user +config|get +config|set");
        }
    }
    Ok(gaps)
}

/// Gives the destinations of an export the flags of its source, or warns.
pub fn export(source: Keyspace<'_>, destinations: &mut [Target]) -> Result<(), PageError> {
    let Some(flags) = read(source)?.ok().filter(|flags| flags.contains(['K', 'E'])) else { return Ok(()) };
    for destination in destinations {
        if let Some(reply) = write(destination.keyspace(), &flags)? {
            report::warn(&format!("the destination needs {SETTING} {flags}, but answered: {reply}"));
        }
    }
    report::note(&format!("put `{SETTING} {flags}` into the destination's configuration file, to outlast a restart"));
    Ok(())
}

/// Sets a server's flags. Returns the reply with which it refuses that.
fn write(mut server: Keyspace<'_>, flags: &str) -> Result<Option<String>, PageError> {
    match server.request(&[b"CONFIG", b"SET", SETTING.as_bytes(), flags.as_bytes()]) {
        Err(PageError::Refused(reply)) if concerns_request(&reply) => Ok(Some(reply)),
        reply => reply.map(|_| None),
    }
}

/// Returns a server's flags, or the reply with which it refuses to show them.
fn read(mut server: Keyspace<'_>) -> Result<Result<String, String>, PageError> {
    match server.request(&[b"CONFIG", b"GET", SETTING.as_bytes()]) {
        Err(PageError::Refused(reply)) if concerns_request(&reply) => Ok(Err(reply)),
        reply => Ok(Ok(String::from_utf8_lossy(&pages::text(&reply?, SETTING).unwrap_or_default()).into())),
    }
}
