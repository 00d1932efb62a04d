//! Files that the log has left behind: kept for use again as long as it is likely to need them, then removed.
//!
//! To free a file and to write a new one takes the disk nearly twice as long as to write over an old one. A file is made only where
//! there is no spare one, so all of them together take no more than the log did when it was longest.

use super::{GONE, LogFiles};
use crate::error::Fault;
use crate::log::outline;
use crate::position::LogPosition;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

/// As many files are kept as the log has begun within this time.
const LATELY: Duration = Duration::from_secs(60);
/// Time between two looks for a file that is not needed: others use the disk, too.
const SURPLUS_STEP: Duration = Duration::from_secs(1);

/// How many files the log needs.
#[derive(Default)]
pub(super) struct Demand {
    /// When it began them.
    begun: VecDeque<Duration>,
    /// When to look next whether there are more.
    surplus_due: Option<Duration>,
}

impl Demand {
    /// The log begins a file.
    pub(super) fn note(&mut self, now: Duration) {
        self.forget_old(now);
        self.begun.push_back(now);
    }

    fn forget_old(&mut self, now: Duration) {
        while self.begun.pop_front_if(|begun| *begun + LATELY <= now).is_some() {}
    }

    /// A process that has just started does not know yet what it needs.
    fn is_surplus_due(&mut self, now: Duration) -> bool {
        let due = self.surplus_due.get_or_insert(now + LATELY);
        let is_due = now >= *due;
        if is_due {
            *due = now + SURPLUS_STEP;
        }
        is_due
    }
}

impl LogFiles {
    pub(super) fn spares(&self) -> std::io::Result<Vec<PathBuf>> {
        Ok(self.spares_and_stubs()?.0)
    }

    /// The files that can be used, and those that can't: they lack their length, as whoever made them was killed, or are
    /// hard-linked elsewhere.
    fn spares_and_stubs(&self) -> std::io::Result<(Vec<PathBuf>, Vec<PathBuf>)> {
        let disk = &self.environment.disk;
        let names = disk.list(&self.folder)?;
        let paths = names.iter().filter(|name| name.starts_with("spare-")).map(|name| self.folder.join(name));
        Ok(paths.partition(|path| {
            !disk.metadata(path).is_ok_and(|file| file.len < self.options.file_len || file.links > 1)
        }))
    }

    /// For who holds `making`: the file that is being made is short for a moment.
    pub(super) fn remove_stubs(&self) -> Result<(), Fault> {
        let (_, stubs) = self.spares_and_stubs().map_err(Fault::io("listing", &self.folder))?;
        stubs.iter().try_for_each(|stub| self.environment.disk.remove_file(stub).map_err(Fault::io("removing", stub)))
    }

    fn wanted_spares(&self) -> usize {
        let demand = &mut self.shared.lock().demand;
        demand.forget_old(self.environment.clock.elapsed());
        demand.begun.len().max(self.options.spares)
    }

    /// Drops the files that end at or below a position: some are kept for use again, the others go.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn drop_below(&self, position: LogPosition) -> Result<(), Fault> {
        let disk = &self.environment.disk;
        let mut spares = self.spares().map_err(Fault::io("listing", &self.folder))?.len();
        self.remove_gone()?;
        for first in self.list()? {
            if first.plus(self.options.file_len) > position {
                break;
            }
            let path = self.path_of(first);
            if spares < self.wanted_spares() {
                let number = {
                    let mut shared = self.shared.lock();
                    shared.spare_number += 1;
                    shared.spare_number
                };
                let spare = self.folder.join(format!("spare-{}-{number}.log", first.get()));
                disk.rename(&path, &spare).map_err(Fault::io("renaming", &path))?;
                spares += 1;
            } else {
                // It is shortened before it goes: under its own name, whoever reads it would take that for damage.
                let gone = self.folder.join(format!("{GONE}{}.log", first.get()));
                disk.rename(&path, &gone).map_err(Fault::io("renaming", &path))?;
                crate::files::remove_gently(disk.as_ref(), &gone)?;
            }
        }
        if let Some(folder) = &self.outline {
            outline::drop_below(disk.as_ref(), folder, self.first_of(position));
        }
        Ok(())
    }

    /// Now and then removes a file that was kept for a load that is over; answers whether it did.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn remove_surplus(&self) -> Result<bool, Fault> {
        if !self.shared.lock().demand.is_surplus_due(self.environment.clock.elapsed()) {
            return Ok(false);
        }
        let spares = self.spares().map_err(Fault::io("listing", &self.folder))?.len();
        if spares > self.wanted_spares() { self.remove_spare() } else { Ok(false) }
    }

    /// Removes one of the files that are kept for use again, but not the last one, so that the log can go on where nothing else
    /// has room; answers whether there was one.
    ///
    /// # Errors
    /// Faults of the disk.
    pub fn remove_spare(&self) -> Result<bool, Fault> {
        let disk = &self.environment.disk;
        {
            // The writer may be about to use one.
            let _making = self.making.lock();
            self.remove_stubs()?;
            let kept = usize::from(self.shared.lock().prepared.is_none());
            let spares = self.spares().map_err(Fault::io("listing", &self.folder))?;
            let Some(spare) = spares.get(kept) else { return Ok(false) };
            let name = spare.file_name().unwrap_or_default().to_string_lossy();
            disk.rename(spare, &self.folder.join(format!("{GONE}{name}"))).map_err(Fault::io("renaming", spare))?;
        }
        self.remove_gone()?;
        Ok(true)
    }

    /// Removes what a process was removing when it ended.
    fn remove_gone(&self) -> Result<(), Fault> {
        let disk = &self.environment.disk;
        let names = disk.list(&self.folder).map_err(Fault::io("listing", &self.folder))?;
        for name in names.iter().filter(|name| name.starts_with(GONE)) {
            crate::files::remove_gently(disk.as_ref(), &self.folder.join(name))?;
        }
        Ok(())
    }
}
