//! A disk that lies: it says that something is durable, and a power cut shows that it is not.

use super::{Content, FileId, Node, SimDisk, World};
use crate::env::map::SharedMemory;
use rand::RngExt;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// What was durable at some time, and all that is after a lie.
pub struct Remembered {
    files: BTreeMap<FileId, Vec<u8>>,
    names: BTreeMap<PathBuf, Node>,
}

impl SimDisk {
    /// What is durable now.
    pub fn remember(&self) -> Remembered {
        let world = self.world.lock();
        let named = |id: &FileId| world.durable_names.values().any(|node| *node == Node::File(*id));
        let files = world.files.iter().filter(|(id, _)| named(id));
        let files = files.map(|(id, content)| (*id, content.durable.clone())).collect();
        Remembered { files, names: world.durable_names.clone() }
    }

    /// Cuts the power, and nothing was durable since `then`: either all of that is gone, as if a machine were put back to a snapshot, or what was written
    /// since survives in part, as after [`SimDisk::power_cut`].
    pub fn power_cut_since(&self, then: Remembered) {
        let mut world = self.world.lock();
        let is_in_part = world.random.random_bool(0.5);
        if is_in_part {
            world.forget_syncs(&then)
        } else {
            world.go_back(then)
        }
        drop(world);
        self.power_cut();
    }
}

impl World {
    fn forget_syncs(&mut self, then: &Remembered) {
        for (id, content) in &mut self.files {
            content.durable = then.files.get(id).cloned().unwrap_or_default();
        }
    }

    fn go_back(&mut self, then: Remembered) {
        (self.names, self.durable_names) = (then.names.clone(), then.names);
        self.name_changes.clear();
        self.files.clear();
        for (id, durable) in then.files {
            if let Ok(memory) = SharedMemory::new(self.max_file_len) {
                memory.write(0, &durable);
                let len = durable.len() as u64;
                self.files.insert(id, Content { memory, len, allocated: len, durable, forgotten: Vec::new() });
            }
        }
    }
}
