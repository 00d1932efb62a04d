//! Restore points in the runs on small disks. Random replicas take, annotate and erase them, and whichever a replica
//! lists must hold exactly the state of its instance, across crashes, hand-offs and full disks.

use crate::checkers::s2;
use crate::plan::MS;
use crate::process::Input;
use crate::reference::UNEXPIRED;
use crate::world::{Next, World};
use skink_engine::command::ReadTime;
use skink_engine::command::restore_point::{Cause, Change, PointNote};
use skink_engine::error::Fault;

impl World {
    /// Checks the points of a random replica, and lets it take one or send a note.
    pub fn use_restore_points(&mut self) -> Result<(), String> {
        if !self.clients.have_stopped {
            self.plan_in(80 * MS, Next::RestorePoints);
        }
        let at = self.random.workload.below(self.machines.len() as u64) as usize;
        let Some(engine) = self.machines[at].process.as_ref().map(|process| process.engine.clone()) else {
            return Ok(());
        };
        let points = engine.archive().points();
        let listed = points.list();
        let chosen = listed.get(self.random.workload.below(listed.len() as u64 + 1) as usize);
        if let Some(point) = chosen.and_then(|listed| points.get(listed.instance)) {
            let time = ReadTime { now_ms: UNEXPIRED.now_ms, settled_ms: UNEXPIRED.now_ms };
            let digest = point.read(|cut| {
                s2::digest_of(cut.store(), |command| {
                    Ok(cut.read_large(&cut.store().plan(command.clone()), time)?.unwrap())
                })
            });
            match (digest, self.reference.digest(point.instance())) {
                (Ok(found), expected) if found.as_ref().ok() == expected.as_ref() => self.space_events.points_read += 1,
                (Ok(found), expected) => {
                    return Err(format!("POINT: {at} has {found:x?} at {}, expected {expected:x?}", point.instance()));
                }
                (Err(Fault::Refused(why)), _) if !self.plan.damages_segments => {
                    return Err(format!("POINT: {at}: {why}"));
                }
                // The disk has injected an error.
                (Err(_), _) => {}
            }
        }
        let note = match (self.random.workload.below(20), listed.last()) {
            (0, _) => Some(PointNote::Erase),
            (1..10, Some(newest)) => Some(PointNote::Change(newest.instance, Change::new(Cause::FlushAll, "user"))),
            _ if points.obstacle().is_none() => None,
            _ => return Ok(()),
        };
        self.input(at, Input::RestorePoint(note));
        Ok(())
    }
}
