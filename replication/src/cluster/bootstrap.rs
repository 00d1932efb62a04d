//! Cluster bootstrap: how replicas with empty directories form a cluster, and how a replica with an empty directory
//! learns whether it is a founder or has lost its disk (O4).
//!
//! ```text
//! empty directory: write a label with a random disk id
//!    |-- all peers are empty too, and this member has the lowest id --> founds the cluster: id, seed, all disk ids
//!    |-- a peer is in a cluster whose founding lists this disk -------> founder
//!    |-- a peer is in a cluster with this member but not this disk ---> joins without a vote
//!    '-- a peer is in a cluster that this replica is not a member of -> waits until it is added
//! ```
//!
//! All members must therefore be up together once. A disk id is durable before it is announced, and the founding record
//! is durable before any replica relies on it. A disk listed in the record has never voted before, and an unlisted disk
//! cannot vote until the others have decided a *barrier*, a log entry that makes its earlier votes irrelevant (rule 14
//! of `docs/internals/consensus.md`).
//!
//! Instead of empty directories, all members can restore the same backup. The cluster then starts with that state, at
//! an instance that the founder draws and announces as the start of the first configuration.
//! The founders must all be started as a shard, or none of them.

use crate::paxos::{Configuration, FOUNDERS_INCARNATION, ReplicaId};
use crate::types::encoding::extend;
use serde::{Deserialize, Serialize};
use skink_engine::error::{DecodeError, decoding_problem};
use skink_engine::position::Instance;
use skink_engine::version::ClusterVersion;
use std::collections::BTreeMap;

/// The immutable parameters that a cluster was founded with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    /// The cluster id.
    pub cluster: u64,
    /// Seed of the key hash.
    pub seed: u64,
    /// Number of segments.
    pub segments: u16,
    /// Maximum value length, in bytes.
    pub max_value_len: u32,
    /// The founders in ascending order, each with its disk id.
    pub disks: Vec<(ReplicaId, u64)>,
    /// The cluster version of the empty state, from which a replica with an empty directory may replay the log. If the
    /// cluster began with a restored state, it is the version of that.
    pub version: ClusterVersion,
    /// Whether the empty state is that of a shard without slots, instead of an unsharded cluster.
    pub is_shard: bool,
}

impl Founding {
    /// Returns a random id of this founding. Two clusters that were restored from one backup share only a cluster id.
    pub fn origin(&self) -> u64 {
        self.disks.iter().fold(0, |sum, (_, disk)| sum.wrapping_add(*disk))
    }

    /// Returns the cluster's first configuration.
    pub fn configuration(&self) -> Option<Configuration> {
        Configuration::new(1, self.disks.iter().map(|(member, _)| *member).collect(), Instance::ZERO)
    }
}

/// The label of a data directory, which records its identity and its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The replica that owns the directory.
    pub own: ReplicaId,
    /// A random id for this disk.
    pub disk: u64,
    /// Identifies this data directory to the consensus protocol; changes when the disk is replaced.
    pub incarnation: u64,
    /// The cluster, once it is known.
    pub founding: Option<Founding>,
    /// Whether the data directory was fully created. If so, a missing `FORMAT` file means that it was partly deleted.
    pub is_made: bool,
    /// The configuration that this disk joined with, if it is not a founder's disk or started from a restored state.
    pub joined: Option<Configuration>,
    /// The cluster's WAL file length in bytes, for a start that must create the directory because the previous start
    /// did not get that far.
    pub log_file_len: Option<u64>,
}

impl Label {
    /// Encodes the label with postcard.
    pub fn encode(&self) -> Vec<u8> {
        extend(Vec::new(), self)
    }

    /// Decodes a label.
    ///
    /// # Errors
    /// The bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Label, DecodeError> {
        decode_body("a label", bytes)
    }

    /// Returns whether this disk took part in founding the cluster.
    pub fn is_founder(&self) -> bool {
        self.founding.as_ref().is_some_and(|founding| founding.disks.contains(&(self.own, self.disk)))
    }

    /// Returns the configuration that this disk started with.
    pub fn first_configuration(&self) -> Option<Configuration> {
        self.joined.clone().or_else(|| self.founding.as_ref().and_then(Founding::configuration))
    }
}

/// Describes a directory that was restored from a backup and has not joined a cluster yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The last instance included in the state.
    pub instance: Instance,
    /// Digest of the state.
    pub digest: u64,
    /// Its cluster version.
    pub version: ClusterVersion,
    /// The parameters to found the cluster with.
    pub wish: Wish,
}

impl Restored {
    /// Returns whether two directories come from equal restores. The cluster id covers the instance that the restore
    /// has chosen. Their own may differ, if one was started alone to be inspected.
    fn is_like(self, other: Restored) -> bool {
        Restored { instance: other.instance, ..self } == other
    }
}

/// The description of itself that a replica sends to its peers during discovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// The members that the replica was started with, in ascending order.
    pub members: Vec<ReplicaId>,
    /// The replica's disk id.
    pub disk: u64,
    /// Its cluster, if it is part of one.
    pub founding: Option<Founding>,
    /// The replica's current configuration, if it is part of a cluster.
    pub configuration: Option<Configuration>,
    /// The restored state that the replica holds, until it joins a cluster.
    pub restored: Option<Restored>,
    /// The replica's WAL file length in bytes, once it is part of a cluster.
    pub log_file_len: Option<u64>,
    /// The incarnations that the replica knows for current and former members.
    pub incarnations: Vec<(ReplicaId, u64)>,
    /// The peers that the replica has dialed successfully while it waits to join a cluster.
    pub reached: Vec<ReplicaId>,
    /// Whether the replica would found a shard, until it joins a cluster.
    pub is_shard: bool,
}

impl Announcement {
    /// Encodes the announcement with postcard.
    pub fn encode(&self) -> Vec<u8> {
        extend(Vec::new(), self)
    }

    /// Decodes an announcement.
    ///
    /// # Errors
    /// The bytes are malformed.
    pub fn decode(bytes: &[u8]) -> Result<Announcement, DecodeError> {
        decode_body("an announcement", bytes)
    }

    /// Returns the announcing replica's current configuration.
    pub fn members_in_force(&self) -> Option<Configuration> {
        self.configuration.clone().or_else(|| self.founding.as_ref().and_then(Founding::configuration))
    }
}

/// Why this replica cannot join a peer's cluster or found one with it. The text tells the operator what to do.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Mismatch(String);

/// The outcome of bootstrap: the cluster that a replica belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The parameters that the cluster was founded with.
    pub founding: Founding,
    /// The current configuration.
    pub configuration: Configuration,
    /// The peers' WAL file length in bytes; `None` if this replica founds the cluster.
    pub log_file_len: Option<u64>,
    /// The incarnation of this replica's previous disk, as known to the announcing peer.
    pub last_incarnation: u64,
}

impl Found {
    /// Returns the incarnation for a new disk (O4). This is normally the current time, which exceeds all earlier
    /// incarnations unless a clock is or was wrong. In that case it is a large random distance above the last known
    /// incarnation, so that it collides neither with another disk's nor with one reached by counting restarts.
    pub fn next_incarnation(&self, now_ms: u64, random: u32) -> u64 {
        match now_ms > self.last_incarnation {
            true => now_ms,
            false => self.last_incarnation.saturating_add((1 << 32) + u64::from(random)),
        }
    }
}

fn decode_body<'a, T: Deserialize<'a>>(what: &str, body: &'a [u8]) -> Result<T, DecodeError> {
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(format!("{} bytes follow {what}", rest.len()).into()),
        Err(error) => Err(format!("{what} cannot be decoded: {}", decoding_problem(error)).into()),
    }
}

/// The parameters for a new cluster, used if this replica founds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wish {
    /// The cluster id.
    pub cluster: u64,
    /// Seed of the key hash.
    pub seed: u64,
    /// Number of segments.
    pub segments: u16,
    /// Maximum value length, in bytes.
    pub max_value_len: u32,
}

impl Wish {
    /// Returns the parameters that an existing cluster was founded with.
    pub fn of(founding: &Founding) -> Wish {
        let Founding { cluster, seed, segments, max_value_len, .. } = *founding;
        Wish { cluster, seed, segments, max_value_len }
    }
}

/// The bootstrap state of a replica that is not yet part of a cluster.
#[derive(Debug)]
pub struct Bootstrap {
    own: ReplicaId,
    disk: u64,
    members: Vec<ReplicaId>,
    wish: Wish,
    restored: Option<Restored>,
    /// The highest instance of the members' restored states, and the instances to skip after it.
    start: (Instance, u64),
    is_shard: bool,
    /// The disk ids of peers that are not part of a cluster either.
    empty: BTreeMap<ReplicaId, u64>,
    /// The cluster version to found the cluster with, unless it starts from a restored state.
    version: ClusterVersion,
}

impl Bootstrap {
    /// Starts bootstrap for replica `own` on disk `disk`. `members` includes `own`. `supported` is the newest cluster
    /// version that this replica supports.
    pub fn new(
        own: ReplicaId,
        disk: u64,
        mut members: Vec<ReplicaId>,
        wish: Wish,
        supported: ClusterVersion,
    ) -> Bootstrap {
        members.sort_unstable();
        Bootstrap {
            own,
            disk,
            members,
            wish,
            restored: None,
            start: (Instance::ZERO, 0),
            is_shard: false,
            empty: BTreeMap::new(),
            version: supported,
        }
    }

    /// Makes the bootstrap start from a restored state. If this replica founds the cluster, that skips `offset`
    /// instances.
    pub fn with(self, restored: Restored, offset: u64) -> Bootstrap {
        Bootstrap { wish: restored.wish, restored: Some(restored), start: (restored.instance, offset), ..self }
    }

    /// Makes an empty replica found a shard.
    pub fn for_shard(self) -> Bootstrap {
        Bootstrap { is_shard: true, ..self }
    }

    /// Records the newest version that a member supports. The cluster starts at no later one.
    pub fn limit_version(&mut self, supported: ClusterVersion) {
        self.version = self.version.min(supported);
    }

    /// Returns the announcement to send to peers.
    pub fn announcement(&self) -> Announcement {
        let (members, restored) = (self.members.clone(), self.restored);
        Announcement {
            members,
            disk: self.disk,
            founding: None,
            configuration: None,
            restored,
            log_file_len: None,
            incarnations: Vec::new(),
            reached: Vec::new(),
            is_shard: self.is_shard,
        }
    }

    /// Handles a peer's announcement. Returns the cluster that this replica belongs to, once that is known.
    ///
    /// # Errors
    /// The two replicas were started for different clusters, or this replica has not been added yet.
    pub fn heard(&mut self, from: ReplicaId, announcement: &Announcement) -> Result<Option<Found>, Mismatch> {
        if let Some(founding) = &announcement.founding {
            let own = self.own;
            let configuration = announcement.members_in_force().filter(|configuration| configuration.has_member(own));
            let Some(configuration) = configuration else {
                let folder = if self.restored.is_some() { "start it with an empty folder, and " } else { "" };
                return Err(Mismatch(format!(
                    "replica {from} is part of a cluster that replica {own} is not a member of: {folder}add it with \
                     `skink replica add {own}=HOST:PORT`, using the address at which its peers reach it; if it should \
                     not be a member, correct --replica and --cluster"
                )));
            };
            let known = announcement.incarnations.iter().find(|(replica, _)| *replica == own);
            let last_incarnation = known.map_or(FOUNDERS_INCARNATION, |(_, incarnation)| *incarnation);
            let log_file_len = announcement.log_file_len;
            return Ok(Some(Found { founding: founding.clone(), configuration, log_file_len, last_incarnation }));
        }
        if announcement.members != self.members {
            let list = |members: &[ReplicaId]| {
                let members: Vec<String> = members.iter().map(ToString::to_string).collect();
                members.join(", ")
            };
            return Err(Mismatch(format!(
                "replica {from} was started for the members {}, this one for {}: start all with the same --cluster",
                list(&announcement.members),
                list(&self.members)
            )));
        }
        let is_alike = match (announcement.restored, self.restored) {
            (Some(theirs), Some(own)) => theirs.is_like(own),
            (theirs, own) => theirs == own,
        };
        if !is_alike {
            let state = |restored: &Option<Restored>| match restored {
                None => "is empty".to_string(),
                Some(Restored { instance, digest, .. }) => {
                    format!("was restored as of {instance} (state {digest:016x})")
                }
            };
            return Err(Mismatch(format!(
                "the directory of replica {from} {}, this one {}: begin with empty directories, or restore the \
                 same backup for each replica, with the same --revision-steps and --reset-clock. After --force-new-cluster or --shift-deadlines, restore \
                 the others from the first one's new directory",
                state(&announcement.restored),
                state(&self.restored)
            )));
        }
        if announcement.is_shard != self.is_shard {
            let (with, without) = if self.is_shard { (self.own, from) } else { (from, self.own) };
            return Err(Mismatch(format!(
                "replica {with} was started with --shard, and replica {without} without it: give all members of a \
                 cluster the same --shard and --shard-map, and check the addresses in --cluster"
            )));
        }
        self.empty.insert(from, announcement.disk);
        self.start.0 = self.start.0.max(announcement.restored.map_or(Instance::ZERO, |theirs| theirs.instance));
        Ok(self.found())
    }

    /// Returns the members whose announcement has not arrived yet.
    fn missing(&self) -> Vec<ReplicaId> {
        let others = self.members.iter().filter(|member| **member != self.own);
        others.filter(|member| !self.empty.contains_key(member)).copied().collect()
    }

    /// Founds the cluster, if this member has the lowest id and has heard from all others.
    fn found(&self) -> Option<Found> {
        if self.members.first() != Some(&self.own) || !self.missing().is_empty() {
            return None;
        }
        let disk = |member: &ReplicaId| match self.empty.get(member) {
            Some(disk) => *disk,
            None => self.disk,
        };
        let Wish { cluster, seed, segments, max_value_len } = self.wish;
        let disks = self.members.iter().map(|member| (*member, disk(member))).collect();
        let version = self.restored.map_or(self.version, |restored| restored.version);
        let founding = Founding { cluster, seed, segments, max_value_len, disks, version, is_shard: self.is_shard };
        // A member that supports only version 9 would not renumber its checkpoint.
        let (highest, offset) = self.start;
        let skipped = if self.version >= ClusterVersion::V10 { offset } else { 0 };
        let start = Instance::new(highest.get().saturating_add(skipped))?;
        let configuration = Configuration::new(1, self.members.clone(), start)?;
        Some(Found { founding, configuration, log_file_len: None, last_incarnation: FOUNDERS_INCARNATION })
    }
}

#[cfg(test)]
mod tests {
    use super::{Announcement, Bootstrap, ClusterVersion, Found, Founding, Label, Restored, Wish};
    use crate::paxos::{Configuration, MembershipChange, ReplicaId};
    use skink_engine::position::Instance;

    const WISH: Wish = Wish { cluster: 7, seed: 8, segments: 4, max_value_len: 1024 };

    fn replica(number: u8) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    fn formation(own: u8, disk: u64, members: &[u8]) -> Bootstrap {
        Bootstrap::new(
            replica(own),
            disk,
            members.iter().map(|member| replica(*member)).collect(),
            WISH,
            ClusterVersion::Next,
        )
    }

    fn restored(instance: u64) -> Restored {
        Restored { instance: Instance::new(instance).unwrap(), digest: 5, version: ClusterVersion::V9, wish: WISH }
    }

    #[test]
    fn cluster_starts_from_common_restored_state() {
        let with = |own, state| formation(own, u64::from(own) * 11, &[1, 2]).with(state, 100 * u64::from(own));
        let (mut first, mut second) = (with(1, restored(9)), with(2, restored(9)));
        assert_eq!(second.heard(replica(1), &first.announcement()), Ok(None));
        let found = first.heard(replica(2), &second.announcement()).unwrap().unwrap();
        assert_eq!((found.configuration.start(), found.founding.seed), (Instance::new(109).unwrap(), 8));
        assert_eq!(found.founding.version, ClusterVersion::V9, "the version of the state");
        let configuration = Some(found.configuration.clone());
        let announcement = Announcement { configuration, ..formed(&found.founding, &first) };
        assert_eq!(second.heard(replica(1), &announcement), Ok(Some(found)));
        let mut other = with(2, Restored { digest: 6, ..restored(9) });
        let error = other.heard(replica(1), &with(1, restored(9)).announcement()).unwrap_err();
        assert!(error.0.contains("restore the same backup for each replica"), "{error}");
        let error = formation(2, 22, &[1, 2]).heard(replica(1), &with(1, restored(9)).announcement()).unwrap_err();
        assert!(error.0.contains("replica 1 was restored as of 9") && error.0.contains("this one is empty"), "{error}");
    }

    #[test]
    fn restored_cluster_starts_after_all_members_and_skips_only_if_all_can() {
        for (supported, start) in [(ClusterVersion::V10, 150), (ClusterVersion::V9, 50)] {
            let mut first = formation(1, 11, &[1, 2]).with(restored(9), 100);
            first.limit_version(supported);
            let inspected = formation(2, 22, &[1, 2]).with(restored(50), 7);
            let found = first.heard(replica(2), &inspected.announcement()).unwrap().unwrap();
            assert_eq!(found.configuration.start().get(), start);
        }
    }

    fn sent(announcement: &Announcement) -> Announcement {
        Announcement::decode(&announcement.encode()).unwrap()
    }

    #[test]
    fn founders_must_agree_on_being_a_shard() {
        let [first, second] = [1, 2].map(|own| move || formation(own, own.into(), &[1, 2]));
        let hear = |mut first: Bootstrap, second: Bootstrap| first.heard(replica(2), &sent(&second.announcement()));
        assert!(hear(first().for_shard(), second().for_shard()).unwrap().unwrap().founding.is_shard);
        let error = hear(first(), second().for_shard()).unwrap_err();
        assert!(error.0.starts_with("replica 2 was started with --shard, and replica 1 without"), "{error}");
        // A cluster that was founded unsharded may have become a shard since.
        let founding = hear(first(), second()).unwrap().unwrap().founding;
        let running = sent(&formed(&founding, &second()));
        assert_eq!(first().for_shard().heard(replica(2), &running).unwrap().unwrap().founding, founding);
    }

    fn formed(founding: &Founding, by: &Bootstrap) -> Announcement {
        Announcement { founding: Some(founding.clone()), ..by.announcement() }
    }

    #[test]
    fn lowest_member_founds_once_all_are_present() {
        let mut first = formation(1, 11, &[3, 1, 2]);
        let mut second = formation(2, 22, &[1, 2, 3]);
        let third = formation(3, 33, &[1, 2, 3]);
        assert_eq!(second.heard(replica(1), &first.announcement()), Ok(None));
        assert_eq!(second.heard(replica(3), &third.announcement()), Ok(None), "only the lowest member founds");
        assert_eq!(first.heard(replica(3), &third.announcement()), Ok(None));
        assert_eq!(first.missing(), [replica(2)]);
        let found = first.heard(replica(2), &second.announcement()).unwrap().unwrap();
        let founding = &found.founding;
        assert_eq!(founding.disks, [(replica(1), 11), (replica(2), 22), (replica(3), 33)]);
        assert_eq!(second.heard(replica(1), &formed(founding, &first)), Ok(Some(found.clone())));
        let label = |disk| {
            let founding = Some(founding.clone());
            Label { own: replica(2), disk, incarnation: 1, founding, is_made: false, joined: None, log_file_len: None }
        };
        assert!(label(22).is_founder());
        assert!(!label(23).is_founder(), "a replacement disk");
        assert_eq!(label(22).first_configuration().unwrap().members().len(), 3);
    }

    #[test]
    fn cluster_is_founded_at_newest_version_that_all_members_support() {
        for version in [ClusterVersion::V9, ClusterVersion::Next] {
            let mut first = formation(1, 11, &[1, 2]);
            let mut second = formation(2, 22, &[1, 2]);
            first.limit_version(version);
            first.limit_version(ClusterVersion::Next);
            let found = first.heard(replica(2), &second.announcement()).unwrap().unwrap();
            let bytes = formed(&found.founding, &first).encode();
            let learned = second.heard(replica(1), &Announcement::decode(&bytes).unwrap()).unwrap().unwrap();
            assert_eq!(learned.founding.version, version);
        }
    }

    #[test]
    fn lowest_member_does_not_refound_after_disk_loss() {
        let mut founder = formation(1, 11, &[1, 2]);
        let other = formation(2, 22, &[1, 2]);
        let found = founder.heard(replica(2), &other.announcement()).unwrap().unwrap();
        let mut again = formation(1, 99, &[1, 2]);
        assert_eq!(again.heard(replica(2), &formed(&found.founding, &other)), Ok(Some(found.clone())));
        assert!(!found.founding.disks.contains(&(replica(1), 99)));
    }

    #[test]
    fn new_incarnation_increases_despite_wrong_clock() {
        let other = formation(2, 22, &[1, 2]);
        let found = formation(1, 11, &[1, 2]).heard(replica(2), &other.announcement()).unwrap().unwrap();
        let incarnations = vec![(replica(1), 5000), (replica(2), 9000)];
        let announcement = Announcement { incarnations, ..formed(&found.founding, &other) };
        let found = formation(1, 99, &[1, 2]).heard(replica(2), &announcement).unwrap().unwrap();
        assert_eq!(found.next_incarnation(6000, 7), 6000);
        assert!(found.next_incarnation(10, 0) > 5000 && found.next_incarnation(5000, 0) > 5000);
        assert_ne!(found.next_incarnation(10, 7), found.next_incarnation(10, 8));
    }

    #[test]
    fn mismatched_member_lists_are_reported() {
        let mut first = formation(1, 11, &[1, 2, 3]);
        let other = formation(2, 22, &[1, 2]);
        let error = first.heard(replica(2), &other.announcement()).unwrap_err();
        assert!(error.0.contains("members 1, 2, this one for 1, 2, 3"), "{error}");
    }

    #[test]
    fn new_replica_waits_until_added() {
        let mut founder = formation(1, 11, &[1, 2]);
        let other = formation(2, 22, &[1, 2]);
        let Found { founding, configuration, .. } = founder.heard(replica(2), &other.announcement()).unwrap().unwrap();
        let mut added = formation(3, 33, &[1, 2, 3]);
        let error = added.heard(replica(2), &formed(&founding, &other)).unwrap_err();
        assert!(error.0.contains("skink replica add 3=HOST:PORT"), "{error}");
        let change = MembershipChange::Add { replica: replica(3), address: "c:1".into() };
        let next = change.stop_sign(&configuration).unwrap();
        let next = Configuration::after(&next, Instance::new(7).unwrap()).unwrap();
        let announcement = Announcement { configuration: Some(next.clone()), ..formed(&founding, &other) };
        let found = added.heard(replica(2), &announcement).unwrap().unwrap();
        assert_eq!((&found.founding, &found.configuration), (&founding, &next));
        // A founder may have been removed since.
        let change = MembershipChange::Remove { replica: replica(1) };
        let next = change.stop_sign(&found.configuration).unwrap();
        let next = Configuration::after(&next, Instance::new(9).unwrap()).unwrap();
        let announcement = Announcement { configuration: Some(next), ..announcement };
        assert!(formation(1, 99, &[1, 2]).heard(replica(2), &announcement).is_err());
    }

    #[test]
    fn announcements_round_trip_and_reject_corruption() {
        let announcement = formation(1, 11, &[1, 2]).announcement();
        let bytes = announcement.encode();
        assert_eq!(Announcement::decode(&bytes).as_ref(), Ok(&announcement));
        for len in 0..bytes.len() {
            assert!(Announcement::decode(&bytes[..len]).is_err(), "cut to {len}");
        }
        let announcement = Announcement {
            restored: Some(restored(300)),
            log_file_len: Some(9),
            incarnations: vec![(replica(2), 6)],
            ..formation(1, 1, &[1, 2]).for_shard().announcement()
        };
        let bytes = b"\x02\x01\x02\x01\0\0\x01\xac\x02\x05\x09\x07\x08\x04\x80\x08\x01\x09\x01\x02\x06\0\x01";
        assert_eq!(announcement.encode(), bytes);
        assert_eq!(Announcement::decode(bytes), Ok(announcement));
    }

    #[test]
    fn label_keeps_its_encoding() {
        let founding = Founding {
            cluster: 6,
            seed: 8,
            segments: 4,
            max_value_len: 300,
            disks: vec![(replica(2), 9)],
            version: ClusterVersion::V9,
            is_shard: true,
        };
        let joined = Configuration::new(2, vec![replica(2), replica(3)], Instance::new(5).unwrap()).unwrap();
        let label = Label {
            own: replica(2),
            disk: 9,
            incarnation: 1,
            founding: Some(founding),
            is_made: true,
            joined: joined.with_addresses(vec![(replica(3), "c:1".into())]),
            log_file_len: Some(9),
        };
        let founding = b"\x01\x06\x08\x04\xac\x02\x01\x02\x09\x09\x01";
        let joined = b"\x01\x02\x02\x02\x03\x05\x01\x03\x03c:1";
        let bytes = [&[2, 9, 1][..], founding, &[1], joined, &[1, 9]].concat();
        assert_eq!(label.encode(), bytes);
        assert_eq!(Label::decode(&bytes), Ok(label));
    }
}
