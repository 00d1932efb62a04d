//! The notes about a restore point. Each is a small file in its folder, so saving one twice does no harm.
//!
//! | Name | Contents |
//! | --- | --- |
//! | `<revision>.change` | A `Change` |
//! | `<revision of the change>-<part>-<number of keys>.keys` | A `ChangedKeys` |

use super::Point;
use crate::command::restore_point::{Change, ChangedKeys, PointNote};
use crate::error::Fault;
use crate::files::{self, page};
use crate::position::Revision;
use crate::version::ClusterVersion;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

const MAGIC: &[u8; 8] = b"SKINKPNT";
/// No note is longer, because it has fitted in a batch.
const MAX_LEN: u64 = 1 << 30;

/// The saved notes of a point.
#[derive(Default)]
pub(super) struct Notes {
    pub(super) changes: BTreeMap<Revision, Change>,
    /// The number of keys in each part of each change.
    pub(super) parts: BTreeMap<(Revision, u32), u64>,
}

fn name_of_keys(change: Revision, part: u32, count: u64) -> String {
    format!("{}-{part}-{count}.keys", change.get())
}

impl Point {
    /// Reads the changes, and the names of the other notes.
    pub(super) fn load_notes(&self) -> Result<(), Fault> {
        let mut notes = Notes::default();
        for name in self.data.disk().list(&self.folder).map_err(Fault::io("listing", &self.folder))? {
            let Some((stem, kind @ ("change" | "keys"))) = name.split_once('.') else { continue };
            match (kind, &Vec::from_iter(stem.split('-').flat_map(str::parse::<u64>))[..]) {
                ("change", &[revision]) => {
                    notes.changes.insert(Revision::from_raw(revision), self.read_note(&name)?);
                }
                ("keys", &[change, part, count]) => {
                    notes.parts.insert((Revision::from_raw(change), part as u32), count);
                }
                _ => {}
            }
        }
        *self.notes.lock() = notes;
        Ok(())
    }

    /// Durably adds the note that has this revision.
    pub(super) fn save(&self, revision: Revision, note: &PointNote) -> Result<(), Fault> {
        match note {
            PointNote::Change(_, change) => {
                self.write_note(&format!("{}.change", revision.get()), change)?;
                self.notes.lock().changes.insert(revision, change.clone());
            }
            PointNote::Keys(_, keys @ ChangedKeys { change, part, .. }) => {
                let count = keys.keys.len() as u64;
                self.write_note(&name_of_keys(*change, *part, count), keys)?;
                self.notes.lock().parts.insert((*change, *part), count);
            }
            PointNote::Erase => {}
        }
        Ok(())
    }

    pub(super) fn read_keys(&self, change: Revision, first: u32) -> Result<Option<ChangedKeys>, Fault> {
        let notes = self.notes.lock();
        let next = notes.parts.range((change, first)..=(change, u32::MAX)).next();
        let name = next.map(|(&(_, part), &count)| name_of_keys(change, part, count));
        drop(notes);
        name.map(|name| self.read_note(&name)).transpose().map_err(|fault| self.blame(fault))
    }

    fn write_note(&self, name: &str, note: &impl Serialize) -> Result<(), Fault> {
        let bytes = page::encode_at(MAGIC, ClusterVersion::V10, note);
        files::write_atomically(self.data.disk(), &self.folder.join(name), &bytes)
    }

    fn read_note<T: DeserializeOwned>(&self, name: &str) -> Result<T, Fault> {
        let path = self.folder.join(name);
        let bytes = self.data.disk().read(&path, MAX_LEN).map_err(Fault::reading(&path))?;
        page::decode(MAGIC, &bytes).map_err(|error| error.into_fault(&path))
    }
}
