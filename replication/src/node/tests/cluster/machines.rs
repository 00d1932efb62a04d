//! Helpers to start, stop and crash the cluster's machines.

use super::{Cluster, ENGINE, Machine, id, options};
use crate::node::{Membership, Node, NodeOptions};
use crate::paxos::ReplicaId;
use skink_engine::directory::Directory;
use skink_engine::directory::manifest::Shape;
use skink_engine::engine::{Engine, EngineOptions, Identity};
use skink_engine::env::sim::environment;
use skink_engine::env::{Disk, Environment, Open};
use std::path::{Path, PathBuf};
use std::sync::Arc;

impl Cluster {
    pub(super) fn new_machine(&mut self, own: ReplicaId, prepare: impl FnOnce(&Environment) -> Membership) {
        let (environment, disk, clock) = environment(u64::from(own.get()), 16 << 20);
        let environment = Environment { supported_version: self.supported_version, ..environment };
        let membership = prepare(&environment);
        self.machines.insert(own, Machine { environment, disk, clock, membership, node: None, has_alarm: false });
        self.start(own.get());
    }

    /// Starts a member on an empty disk, with the configuration of replica `knows`.
    pub(in crate::node::tests) fn start_empty(&mut self, number: u8, knows: u8) {
        self.stop(number);
        self.cut_off.remove(&id(number));
        self.refused.remove(&id(number));
        self.last_incarnation += 1;
        let (own, incarnation) = (id(number), self.last_incarnation);
        let configuration = self.node(knows).configuration().clone();
        assert!(configuration.has_member(own));
        self.new_machine(own, |_| Membership { own, incarnation, is_founder: false, configuration });
    }

    pub(in crate::node::tests) fn start(&mut self, number: u8) {
        let mut options = NodeOptions { recovery: self.recovery, ..options() };
        (self.tune)(&mut options);
        // A restored cluster has its own identity, so take it from an existing disk.
        let format = |machine: &Machine| Directory::at(Path::new("/data")).read_format(&machine.environment).ok();
        let shape = self.machines.values().find_map(format).map(|format| format.shape);
        let identity = shape.map(|Shape { cluster, seed, .. }| Identity { cluster, seed }).or(ENGINE.identity);
        let machine = self.machines.get_mut(&id(number)).unwrap();
        let of_engine = EngineOptions { identity, ..ENGINE };
        let node = Engine::open_at_tail(machine.environment.clone(), Path::new("/data"), of_engine, Some(4))
            .and_then(|(engine, opened)| Node::start(Arc::new(engine), opened, &machine.membership, options));
        if !self.has_lost_power(id(number)) {
            self.machines.get_mut(&id(number)).unwrap().node = Some(node.unwrap());
        }
    }

    /// Returns a copy of the files on a stopped machine's disk.
    pub(in crate::node::tests) fn copy_files(&self, number: u8) -> Vec<(PathBuf, Vec<u8>)> {
        let disk = &self.machines[&id(number)].disk;
        let read = |path: PathBuf| {
            let file = disk.open(&path, Open::Read).ok()?;
            let mut bytes = vec![0; file.len().unwrap() as usize];
            file.read_exact_at(&mut bytes, 0).unwrap();
            Some((path, bytes))
        };
        disk.paths().into_iter().filter_map(read).collect()
    }

    /// Starts a machine with these files in place of its own.
    pub(in crate::node::tests) fn start_on(&mut self, number: u8, files: Vec<(PathBuf, Vec<u8>)>) {
        self.kill(number);
        let disk = &self.machines[&id(number)].disk;
        for (path, _) in self.copy_files(number) {
            disk.remove_file(&path).unwrap();
        }
        // A checkpoint may have replaced the ones in the copy.
        let checkpoints = Directory::at(Path::new("/data")).checkpoints();
        for name in disk.list(&checkpoints).unwrap() {
            disk.remove_folder(&checkpoints.join(name)).unwrap();
        }
        for (path, bytes) in files {
            if let Some(folder) = path.parent().filter(|folder| disk.metadata(folder).is_err()) {
                disk.create_folder(folder).unwrap();
            }
            disk.open(&path, Open::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
        }
        self.start(number);
    }

    pub(super) fn stop(&mut self, number: u8) {
        if let Some(machine) = self.machines.get_mut(&id(number)) {
            machine.node = None;
        }
        self.slow.iter_mut().for_each(|slow| slow.retain(|(own, _)| *own != id(number)));
        self.fix_sessions();
    }

    /// Kills a process, as `kill -9` does.
    pub(in crate::node::tests) fn kill(&mut self, number: u8) {
        self.machines[&id(number)].disk.kill();
        self.stop(number);
    }

    /// Cuts the power, losing some or all writes that were not synced.
    pub(in crate::node::tests) fn power_cut(&mut self, number: u8) {
        self.machines[&id(number)].disk.power_cut();
        self.stop(number);
    }
}
