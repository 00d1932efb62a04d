//! A restore to any point of a replica's restorable ranges equals the model at that point.

use super::s2;
use crate::machine::root;
use crate::plan::MAX_VALUE_LEN;
use crate::reference::{Reference, record_digest};
use crate::world::World;
use skink_engine::backup::archive::Archive;
use skink_engine::command::Context;
use skink_engine::engine::{Engine, EngineOptions, Interrupt, RestoreOptions};
use skink_engine::env::Environment;
use skink_engine::position::Revision;
use skink_replication::restore::{History, Request, Scope, Target, restore};
use std::error::Error;
use std::path::PathBuf;

/// Restores to a random revision and a random time in each range of each stopped member. Returns the number of commands
/// that were replayed.
pub fn check(world: &mut World) -> Result<u64, String> {
    let mut replayed = 0;
    for at in world.members() {
        let environment = world.machines[at].environment(&world.plan);
        let history = History::read(&environment, root()).map_err(|fault| format!("RESTORE of {at}: {fault}"))?;
        for range in history.ranges() {
            let writes = world.reference.steps().iter().flat_map(|step| &step.writes).map(|(_, revision)| *revision);
            let inside = writes.filter(|it| (range.from.revision()..=range.to.revision()).contains(it));
            let revisions: Vec<Revision> = inside.chain([range.to.revision()]).collect();
            let revision = revisions[world.random.workload.below(revisions.len() as u64) as usize];
            let time_ms = range.start_ms() + world.random.workload.below(range.to.time_ms - range.start_ms() + 1);
            // Several ranges can have the same time, and then the newest one counts.
            let is_only_here = history.ranges().iter().filter(|it| it.to.time_ms >= time_ms).count() == 1;
            let has_time = time_ms > 0 && (time_ms < range.to.time_ms || is_only_here);
            for target in [Some(Target::Revision(revision)), has_time.then_some(Target::Time(time_ms))].iter().flatten()
            {
                replayed += check_target(&environment, *target, range.to.revision(), &world.reference)
                    .map_err(|what| format!("RESTORE of {at} until {target}: {what}"))?;
            }
        }
    }
    Ok(replayed)
}

/// Merges spans, which must keep the ranges even if it fails. Returns the number of files that this saved.
pub fn merge_spans(archive: &Archive) -> Result<usize, String> {
    let before = archive.timeline();
    let result = archive.merge_spans();
    let after = archive.timeline();
    if before.ranges() != after.ranges() {
        return Err(format!("RESTORE: a merge ({result:?}) changed {:?} to {:?}", before.ranges(), after.ranges()));
    }
    Ok(before.spans.len() - after.spans.len())
}

fn check_target(
    environment: &Environment,
    target: Target,
    end: Revision,
    reference: &Reference,
) -> Result<u64, Box<dyn Error>> {
    let folder = PathBuf::from(format!("/restored-{}", (environment.random)()));
    let (scope, options) = (Scope::Until(target), RestoreOptions::default());
    let request = Request { source: root(), target: &folder, scope, revision_steps: None, clock_reset: None, options };
    let report = restore(environment, request, &Interrupt::default())?;
    if report.restored.instance <= reference.last() {
        return Err("revisions would be reused".into());
    }
    let mut model = reference.initial_model();
    for step in reference.steps() {
        for (command, revision) in step.writes.iter().filter(|(_, revision)| match target {
            Target::Revision(last) => *revision <= last,
            Target::Time(last_ms) => step.time_ms <= last_ms && *revision <= end,
        }) {
            let context = Context { revision: *revision, now_ms: step.time_ms, max_value_len: MAX_VALUE_LEN as usize };
            model.execute(command, context);
        }
    }
    let digests = model.entries().iter().map(|(key, record)| record_digest(key, record));
    let (engine, _) = Engine::open(environment.clone(), &folder, EngineOptions::default())?;
    // Its slots may have moved since, so a restored cluster is unconfirmed.
    let mut settings = model.settings();
    settings.ownership = settings.ownership.restored().into();
    if engine.store().settings() != settings || engine.format().version != engine.version() {
        return Err("the settings differ from the model's".into());
    }
    if s2::digest(&engine)?? != digests.fold(0, u64::wrapping_add) {
        return Err("the state differs from the model's".into());
    }
    Ok(report.point.map_or(0, |point| point.commands))
}
