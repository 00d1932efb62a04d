//! A sync that fails with a full disk is fatal like any other failed sync, because a retry may falsely report success.

use super::{context, options};
use crate::command::{Command, Put, PutMode};
use crate::directory::catalog::Catalog;
use crate::engine::{Engine, RestoreOptions};
use crate::env::Environment;
use crate::env::sim::{Faults, environment};
use crate::error::Fault;
use crate::position::Instance;
use crate::wal::FrameKind;
use std::path::Path;

/// Runs every operation that syncs at least once.
fn work(environment: &Environment) -> Result<(), Fault> {
    let root = Path::new("/data");
    let (engine, opened) = Engine::open(environment.clone(), root, options())?;
    let mut writer = opened.writer;
    Catalog::open(environment, &engine.directory().catalog())?.next_incarnation(0)?;
    for round in 1..=4 {
        for key in 0..100 {
            let put = Put::new(PutMode::Upsert, format!("key{key}"), vec![1; 500 + 8 * round as usize]);
            engine.store().execute(&Command::from(put), context(round))?;
        }
        engine.log_files().prepare(writer.next_file())?;
        writer.append(FrameKind::Payload, &[&[7; 600_000]])?;
        writer.flush()?;
        let cut =
            engine.checkpoints().cut(Instance::new(round).unwrap(), 0, writer.end(), Vec::new(), Vec::new()).unwrap();
        engine.checkpoint(&cut, false)?;
        while engine.maintenance().maintain(&|_| ())? {}
        engine.checkpoints().images().refresh_images(0)?;
    }
    engine.backups().backup(Path::new("/backup"))?;
    drop((engine, writer));
    Engine::open(environment.clone(), root, options())?;
    for (is_on_demand, target) in [(false, Path::new("/restored")), (true, Path::new("/on-demand"))] {
        let how = RestoreOptions { log_file_len: Some(1 << 20), is_on_demand };
        Engine::restore(environment, Path::new("/backup"), target, how).map_err(|error| error.fault)?;
    }
    let (engine, _) = Engine::open(environment.clone(), Path::new("/on-demand"), options())?;
    while engine.maintenance().maintain(&|_| ())? {}
    Ok(())
}

#[test]
#[ignore = "slow: takes several seconds"]
fn disk_full_during_sync_is_fatal() {
    let failed = (0..)
        .take_while(|syncs| {
            let (environment, disk, _) = environment(*syncs, 4 << 20);
            disk.set_faults(Faults { syncs_until_full: Some(*syncs), ..Faults::default() });
            let Err(fault) = work(&environment) else { return false };
            assert!(matches!(fault, Fault::Io { action: "syncing", .. }), "after {syncs} syncs: {fault}");
            true
        })
        .count();
    assert!(failed > 40, "there were only {failed} syncs");
}
