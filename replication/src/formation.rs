//! Formation: how replicas with empty directories become a cluster, once, and how one with an empty directory finds
//! out whether it is one of the founders or has lost its disk (O4).
//!
//! ```text
//! empty directory: label with a random number for the disk
//!    |-- all others are empty, too, and this is the member with the lowest number --> founds: cluster, seed, all disks
//!    |-- somebody is formed, and its founding names this disk ----------------------> founder
//!    |-- somebody is formed, and this replica is a member, with no or another disk -> comes in without a vote
//!    '-- somebody is formed, and this replica is no member -------------------------> waits until it is added
//! ```
//!
//! So all members must be there once. The number of the disk is durable before anybody hears of it, and the founding
//! before anybody relies on it: a disk that the founding names has never voted before, and one that it doesn't name
//! has no vote before a barrier (rule 14).
//!
//! In place of empty directories all members can have the same backup restored: the cluster begins with that state.

use crate::encoding::extend;
use crate::paxos::{Configuration, ReplicaId};
use serde::{Deserialize, Serialize};
use skink_engine::position::Instance;
use std::collections::BTreeMap;

/// What a founder's disk is known by in the order.
pub const FOUNDERS_INCARNATION: u64 = 1;

/// What a cluster was founded as. It never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    /// The cluster's number.
    pub cluster: u64,
    /// Seed of the key hash.
    pub seed: u64,
    /// Number of segments.
    pub segments: u16,
    /// Longest value, in bytes.
    pub max_value_len: u32,
    /// The founders, ascending, and the numbers of their disks.
    pub disks: Vec<(ReplicaId, u64)>,
}

impl Founding {
    /// The first configuration.
    pub fn configuration(&self) -> Option<Configuration> {
        Configuration::new(1, self.disks.iter().map(|(member, _)| *member).collect(), Instance::ZERO)
    }
}

/// What a data directory is to its cluster: its label.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The replica that it belongs to.
    pub own: ReplicaId,
    /// A random number for this disk.
    pub disk: u64,
    /// What the disk is known by in the order.
    pub incarnation: u64,
    /// The cluster, once it is known.
    pub founding: Option<Founding>,
    /// Whether the directory was made. Without it, it is only a part of one then.
    pub is_made: bool,
    /// The members that the disk came in with, where it is no founder's, or began with a restored state.
    pub joined: Option<Configuration>,
    /// Length of the cluster's log files in bytes, for a start that has to make the directory after one that did not get to it.
    pub log_file_len: Option<u64>,
}

impl Label {
    /// Whether the disk was there when the cluster was founded.
    pub fn is_founder(&self) -> bool {
        self.founding.as_ref().is_some_and(|founding| founding.disks.contains(&(self.own, self.disk)))
    }

    /// The members that the disk began with.
    pub fn first_configuration(&self) -> Option<Configuration> {
        self.joined.clone().or_else(|| self.founding.as_ref().and_then(Founding::configuration))
    }
}

/// What a directory holds that was restored from a backup, and is not part of a cluster yet. Where it is equal, the states are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The last instance that is in the state.
    pub instance: Instance,
    /// Digest of the state.
    pub digest: u64,
    /// What the cluster is founded as.
    pub wish: Wish,
}

/// What a replica tells others about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// The members that it was started with, ascending.
    pub members: Vec<ReplicaId>,
    /// The number of its disk.
    pub disk: u64,
    /// Its cluster, if it is part of one.
    pub founding: Option<Founding>,
    /// The members in force at it, if it is part of a cluster.
    pub configuration: Option<Configuration>,
    /// What was restored there, before it is.
    pub restored: Option<Restored>,
    /// Length of the files of its log in bytes, once it is part of a cluster.
    pub log_file_len: Option<u64>,
    /// What it knows the disks of members by, and of those that were some.
    pub incarnations: Vec<(ReplicaId, u64)>,
}

impl Announcement {
    /// The members in force at the one who announces.
    pub fn members_in_force(&self) -> Option<Configuration> {
        self.configuration.clone().or_else(|| self.founding.as_ref().and_then(Founding::configuration))
    }
}

/// The cluster that a replica turned out to be part of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// What it was founded as.
    pub founding: Founding,
    /// The members in force.
    pub configuration: Configuration,
    /// Length of the others' log files in bytes, unless this replica is the first.
    pub log_file_len: Option<u64>,
    /// What this replica's last disk was known by, as far as who told of the cluster knows.
    pub last_incarnation: u64,
}

impl Found {
    /// What a new disk is known by (O4): the time, which is above the numbers of all disks before unless a clock is or was wrong. Then it
    /// is so far above the last known one, by chance, that two disks don't get the same, nor one that a start was counted with.
    pub fn next_incarnation(&self, now_ms: u64, random: u32) -> u64 {
        match now_ms > self.last_incarnation {
            true => now_ms,
            false => self.last_incarnation.saturating_add((1 << 32) + u64::from(random)),
        }
    }
}

macro_rules! coded {
    ($($name:ident: $what:literal, $version:literal),*) => {
        $(impl $name {
            /// Its bytes: a version, then postcard.
            pub fn encode(&self) -> Vec<u8> {
                extend(vec![$version], self)
            }

            /// Reads one.
            ///
            /// # Errors
            /// What is wrong with it.
            pub fn decode(bytes: &[u8]) -> Result<$name, String> {
                let body = match bytes.split_first() {
                    Some((&version @ 1..=$version, body)) => [body, &vec![0; usize::from($version - version)]].concat(),
                    Some((version, _)) => {
                        return Err(format!("{} has version {version}, this program reads 1 to {}", $what, $version));
                    }
                    None => return Err(format!("{} is empty", $what)),
                };
                match postcard::take_from_bytes(&body) {
                    Ok((value, [])) => Ok(value),
                    Ok((_, rest)) => Err(format!("{} bytes follow {}", rest.len(), $what)),
                    Err(error) => Err(format!("{} can't be decoded: {error}", $what)),
                }
            }
        })*
    };
}

// What was added since version 1 stands at the end, one part with each version, so that a zero behind the bytes of the one before says
// that it is not there.
coded!(Label: "a label", 3, Announcement: "an announcement", 5);

/// What a new cluster is founded as, if this replica founds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wish {
    /// The cluster's number.
    pub cluster: u64,
    /// Seed of the key hash.
    pub seed: u64,
    /// Number of segments.
    pub segments: u16,
    /// Longest value, in bytes.
    pub max_value_len: u32,
}

impl Wish {
    /// What a cluster was founded as.
    pub fn of(founding: &Founding) -> Wish {
        let Founding { cluster, seed, segments, max_value_len, .. } = *founding;
        Wish { cluster, seed, segments, max_value_len }
    }
}

/// A replica that is not part of a cluster yet.
#[derive(Debug)]
pub struct Formation {
    own: ReplicaId,
    disk: u64,
    members: Vec<ReplicaId>,
    wish: Wish,
    restored: Option<Restored>,
    /// The disks of others that are not part of a cluster either.
    empty: BTreeMap<ReplicaId, u64>,
}

impl Formation {
    /// Of a replica with this disk, among these members, itself one of them.
    pub fn new(own: ReplicaId, disk: u64, mut members: Vec<ReplicaId>, wish: Wish) -> Formation {
        members.sort_unstable();
        Formation { own, disk, members, wish, restored: None, empty: BTreeMap::new() }
    }

    /// The same with a state that was restored.
    pub fn with(self, restored: Restored) -> Formation {
        Formation { wish: restored.wish, restored: Some(restored), ..self }
    }

    /// What to tell others.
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
        }
    }

    /// Another member told about itself. Answers with the cluster that this replica is part of from now on, if that is
    /// known now.
    ///
    /// # Errors
    /// The two were not started for the same cluster, or this replica is not in it yet; the text is for people.
    pub fn heard(&mut self, from: ReplicaId, announcement: &Announcement) -> Result<Option<Found>, String> {
        if let Some(founding) = &announcement.founding {
            let own = self.own;
            let configuration = announcement.members_in_force().filter(|configuration| configuration.has_member(own));
            let Some(configuration) = configuration else {
                let folder = if self.restored.is_some() { "start it with an empty folder, and " } else { "" };
                return Err(format!(
                    "replica {from} is part of a cluster that replica {own} is no member of: {folder}add it with `skink replica \
                     add {own}=HOST:PORT`, where HOST:PORT is how the others reach it, and it comes in; if it is not to be \
                     one, correct --replica and --cluster"
                ));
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
            return Err(format!(
                "replica {from} was started for the members {}, this one for {}: start all with the same --cluster",
                list(&announcement.members),
                list(&self.members)
            ));
        }
        if announcement.restored != self.restored {
            let state = |restored: &Option<Restored>| match restored {
                None => "is empty".to_string(),
                Some(Restored { instance, digest, .. }) => {
                    format!("was restored as of {instance} (state {digest:016x})")
                }
            };
            return Err(format!(
                "the directory of replica {from} {}, this one {}: begin with empty directories, or restore the same backup for \
                 each replica, with the same --revision-steps and --reset-clock. After --force-new-cluster or --shift-deadlines, restore \
                 the others from the first one's new directory",
                state(&announcement.restored),
                state(&self.restored)
            ));
        }
        self.empty.insert(from, announcement.disk);
        Ok(self.found())
    }

    /// Members that this replica has not heard of yet.
    fn missing(&self) -> Vec<ReplicaId> {
        let others = self.members.iter().filter(|member| **member != self.own);
        others.filter(|member| !self.empty.contains_key(member)).copied().collect()
    }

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
        let founding = Founding { cluster, seed, segments, max_value_len, disks };
        let start = self.restored.map_or(Instance::ZERO, |restored| restored.instance);
        let configuration = Configuration::new(1, self.members.clone(), start)?;
        Some(Found { founding, configuration, log_file_len: None, last_incarnation: FOUNDERS_INCARNATION })
    }
}

#[cfg(test)]
mod tests {
    use super::{Announcement, Formation, Found, Founding, Label, Restored, Wish};
    use crate::paxos::{Configuration, MembershipChange, ReplicaId};
    use skink_engine::position::Instance;

    const WISH: Wish = Wish { cluster: 7, seed: 8, segments: 4, max_value_len: 1024 };

    fn replica(number: u8) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    fn formation(own: u8, disk: u64, members: &[u8]) -> Formation {
        Formation::new(replica(own), disk, members.iter().map(|member| replica(*member)).collect(), WISH)
    }

    fn restored(instance: u64) -> Restored {
        Restored { instance: Instance::new(instance).unwrap(), digest: 5, wish: WISH }
    }

    #[test]
    fn a_cluster_begins_with_a_state_that_all_have_restored() {
        let with = |own, state| formation(own, u64::from(own) * 11, &[1, 2]).with(state);
        let (mut first, mut second) = (with(1, restored(9)), with(2, restored(9)));
        assert_eq!(second.heard(replica(1), &first.announcement()), Ok(None));
        let found = first.heard(replica(2), &second.announcement()).unwrap().unwrap();
        assert_eq!((found.configuration.start(), found.founding.seed), (Instance::new(9).unwrap(), 8));
        let configuration = Some(found.configuration.clone());
        let announcement = Announcement { configuration, ..formed(&found.founding, &first) };
        assert_eq!(second.heard(replica(1), &announcement), Ok(Some(found)));
        let mut other = with(2, Restored { digest: 6, ..restored(9) });
        let error = other.heard(replica(1), &with(1, restored(9)).announcement()).unwrap_err();
        assert!(error.contains("restore the same backup for each replica"), "{error}");
        let error = formation(2, 22, &[1, 2]).heard(replica(1), &with(1, restored(9)).announcement()).unwrap_err();
        assert!(error.contains("replica 1 was restored as of 9") && error.contains("this one is empty"), "{error}");
    }

    fn formed(founding: &Founding, by: &Formation) -> Announcement {
        Announcement { founding: Some(founding.clone()), ..by.announcement() }
    }

    #[test]
    fn the_first_member_founds_when_all_are_there() {
        let mut first = formation(1, 11, &[3, 1, 2]);
        let mut second = formation(2, 22, &[1, 2, 3]);
        let third = formation(3, 33, &[1, 2, 3]);
        assert_eq!(second.heard(replica(1), &first.announcement()), Ok(None));
        assert_eq!(second.heard(replica(3), &third.announcement()), Ok(None), "it is not the first one");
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
        assert!(!label(23).is_founder(), "another disk in its place");
        assert_eq!(label(22).first_configuration().unwrap().members().len(), 3);
    }

    #[test]
    fn a_first_member_that_lost_its_disk_founds_nothing() {
        let mut founder = formation(1, 11, &[1, 2]);
        let other = formation(2, 22, &[1, 2]);
        let found = founder.heard(replica(2), &other.announcement()).unwrap().unwrap();
        let mut again = formation(1, 99, &[1, 2]);
        assert_eq!(again.heard(replica(2), &formed(&found.founding, &other)), Ok(Some(found.clone())));
        assert!(!found.founding.disks.contains(&(replica(1), 99)));
    }

    #[test]
    fn a_new_disk_is_above_the_last_one_whatever_the_clock_says() {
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
    fn who_was_started_for_another_cluster_is_told_so() {
        let mut first = formation(1, 11, &[1, 2, 3]);
        let other = formation(2, 22, &[1, 2]);
        let error = first.heard(replica(2), &other.announcement()).unwrap_err();
        assert!(error.contains("members 1, 2, this one for 1, 2, 3"), "{error}");
    }

    #[test]
    fn who_is_to_be_added_waits_until_it_is() {
        let mut founder = formation(1, 11, &[1, 2]);
        let other = formation(2, 22, &[1, 2]);
        let Found { founding, configuration, .. } = founder.heard(replica(2), &other.announcement()).unwrap().unwrap();
        let mut added = formation(3, 33, &[1, 2, 3]);
        let error = added.heard(replica(2), &formed(&founding, &other)).unwrap_err();
        assert!(error.contains("skink replica add 3=HOST:PORT"), "{error}");
        let change = MembershipChange::Add { replica: replica(3), address: "c:1".into() };
        let next = change.stop_sign(&configuration).unwrap();
        let next = Configuration::after(&next, Instance::new(7).unwrap()).unwrap();
        let announcement = Announcement { configuration: Some(next.clone()), ..formed(&founding, &other) };
        let found = added.heard(replica(2), &announcement).unwrap().unwrap();
        assert_eq!((&found.founding, &found.configuration), (&founding, &next));
        // One that was there at the founding may have been removed.
        let change = MembershipChange::Remove { replica: replica(1) };
        let next = change.stop_sign(&found.configuration).unwrap();
        let next = Configuration::after(&next, Instance::new(9).unwrap()).unwrap();
        let announcement = Announcement { configuration: Some(next), ..announcement };
        assert!(formation(1, 99, &[1, 2]).heard(replica(2), &announcement).is_err());
    }

    #[test]
    fn labels_and_announcements_come_back_and_damage_is_an_error() {
        let announcement = formation(1, 11, &[1, 2]).announcement();
        let bytes = announcement.encode();
        assert_eq!(Announcement::decode(&bytes).as_ref(), Ok(&announcement));
        for len in 0..bytes.len() {
            assert!(Announcement::decode(&bytes[..len]).is_err(), "cut to {len}");
        }
        assert!(Label::decode(&[9]).unwrap_err().contains("version 9"));
        assert_eq!(bytes, [5, 2, 1, 2, 11, 0, 0, 0, 0, 0]);
        assert_eq!(Announcement::decode(&[3, 2, 1, 2, 11, 0, 0, 0]).as_ref(), Ok(&announcement), "version 3");
        assert_eq!(Announcement::decode(&[1, 2, 1, 2, 11, 0]).as_ref(), Ok(&announcement), "version 1");
        assert_eq!(Announcement::decode(&[2, 2, 1, 2, 11, 0, 0]).as_ref(), Ok(&announcement), "version 2");
        let restored = Some(restored(300));
        let announcement = Announcement { log_file_len: Some(9), incarnations: vec![(replica(2), 6)], ..announcement };
        let bytes = [5, 2, 1, 2, 11, 0, 0, 1, 172, 2, 5, 7, 8, 4, 128, 8, 1, 9, 1, 2, 6];
        assert_eq!(Announcement { restored, ..announcement.clone() }.encode(), bytes);
        assert_eq!(Announcement::decode(&bytes), Ok(Announcement { restored, ..announcement }));
    }

    #[test]
    fn labels_are_version_3_and_those_of_before_are_read() {
        let founding =
            Founding { cluster: 7, seed: 8, segments: 4, max_value_len: 300, disks: vec![(replica(2), 300)] };
        let joined = Configuration::new(2, vec![replica(2), replica(3)], Instance::new(5).unwrap()).unwrap();
        let joined = joined.with_addresses(vec![(replica(3), "c:1".into())]).unwrap();
        let label = |joined| Label {
            own: replica(2),
            disk: 9,
            incarnation: 1,
            founding: Some(founding.clone()),
            is_made: true,
            joined,
            log_file_len: None,
        };
        let old = [1, 2, 9, 1, 1, 7, 8, 4, 172, 2, 1, 2, 172, 2, 1];
        assert_eq!(Label::decode(&old), Ok(label(None)));
        let tail = [1, 2, 2, 2, 3, 5, 1, 3, 3, b'c', b':', b'1'];
        assert_eq!(Label::decode(&[&[2], &old[1..], &tail].concat()), Ok(label(Some(joined.clone()))));
        let newest = Label { log_file_len: Some(9), ..label(Some(joined)) };
        assert_eq!(newest.encode(), [&[3], &old[1..], &tail, &[1, 9]].concat());
        assert_eq!(Label::decode(&newest.encode()), Ok(newest));
    }
}
