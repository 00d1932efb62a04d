//! Determines at startup which cluster a data directory belongs to, or will join. A standalone server is a cluster of
//! one without peers.
//!
//! The directory's *label* records that. `join` reads it, and for a new directory first calls `form`, which exchanges
//! announcements with the peers until `cluster/bootstrap.rs` has found the cluster.
//!
//! The *founding* record has the cluster's permanent parameters and the disks of its first members, the *founders*. A
//! *wish* is the parameters that a replica would found a cluster with. A directory is *made* once it has the file
//! `FORMAT`. One that is made but has no cluster yet is *restored*: it holds a backup or standalone data.

use super::advice::REBUILD_BY_HAND;
use super::restored::{draw_offset, restored_in};
use super::{ClusterOptions, ReplicaOptions};
use crate::cluster::bootstrap::{Announcement, Bootstrap, Found, Founding, Label, Restored, Wish};
use crate::constants::sizes::MAX_CLUSTERED_VALUE_LEN;
use crate::node::Membership;
use crate::paxos::{Configuration, FOUNDERS_INCARNATION, ReplicaId};
use crate::recovery::rebuild::was_member;
use crate::transport::{Transport, TransportError, TransportEvent, TransportOptions};
use crate::types::wire::WireVersions;
use skink_engine::directory::catalog::Catalog;
use skink_engine::directory::label;
use skink_engine::directory::{Directory, Stage};
use skink_engine::engine::{Engine, EngineOptions, Identity};
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use skink_engine::version::ClusterVersion;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Interval between discovery requests to the peers.
const ASK_STEP: Duration = Duration::from_millis(200);
/// Interval between log lines that list the missing peers.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A replica that knows its cluster.
pub(super) struct Joined {
    pub(super) membership: Membership,
    /// The options for creating the data directory.
    pub(super) engine: EngineOptions,
    /// `None` on a standalone server.
    pub(super) cluster_identity: Option<ClusterIdentity>,
}

/// The identity of a replica within its cluster.
pub(super) struct ClusterIdentity {
    pub(super) founding: Founding,
    /// The announcement sent to peers during discovery.
    pub(super) announcement: Announcement,
    pub(super) label: Label,
}

/// Sets up a standalone replica, with a transport that has no peers.
///
/// # Errors
/// The directory belongs to a replica of a cluster.
pub(super) fn standalone(
    environment: &Environment,
    root: &Path,
    options: &ReplicaOptions,
) -> Result<(Joined, Transport), Fault> {
    // A directory that was about to seed a cluster, but never did, can still run standalone.
    let label = label_of(environment, root)?;
    let is_made = Directory::at(root).has_format(environment)?;
    let is_of_no_cluster =
        label.as_ref().is_some_and(|label| Label::decode(label).is_ok_and(|it| it.founding.is_none()));
    if is_of_no_cluster && !is_made {
        drop(Directory::take(environment, root)?);
        return Err(Fault::Refused(format!(
            "{} belongs to a replica that has not joined its cluster yet: start it with --replica and --cluster, or \
             remove the folder, which holds no data",
            root.display()
        )));
    }
    if label.is_some() && !is_of_no_cluster {
        return Err(Fault::Refused(format!(
            "{} holds the data of a replica of a cluster: start it with --replica and --cluster",
            root.display()
        )));
    }
    let own = ReplicaId::FIRST;
    let Some(configuration) = Configuration::new(1, vec![own], Instance::ZERO) else {
        unreachable!("one replica is a configuration")
    };
    let membership = Membership { own, incarnation: FOUNDERS_INCARNATION, is_founder: true, configuration };
    let transport = Transport::bind(TransportOptions::new(own, None, Arc::clone(&environment.random)));
    Ok((Joined { membership, engine: options.engine, cluster_identity: None }, transport.map_err(transport_fault)?))
}

/// Determines the cluster of a data directory and starts listening for peers. For an empty directory, blocks until the
/// other members respond.
///
/// # Errors
/// The directory belongs to another replica or cluster, or the settings are invalid.
pub(super) fn join(
    environment: &Environment,
    root: &Path,
    options: &ReplicaOptions,
    cluster: &ClusterOptions,
) -> Result<(Joined, Transport), Fault> {
    // Lock the directory: the wait can take days, and the cluster must be founded on the contents read now.
    let _held = (!is_of_a_cluster(environment, root)).then(|| Directory::take(environment, root)).transpose()?;
    let (mut label, restored) = read_label(environment, root, cluster)?;
    let max_value_len = restored.map_or(options.engine.max_value_len, |restored| restored.wish.max_value_len);
    if let Some(restored) = restored.filter(|restored| restored.wish.max_value_len > MAX_CLUSTERED_VALUE_LEN) {
        return Err(Fault::Refused(format!(
            "{} comes from a server that accepts values of up to {} MiB, but a cluster supports at most {} MiB: \
             start it without --cluster, and copy its keys to a new cluster",
            root.display(),
            restored.wish.max_value_len >> 20,
            MAX_CLUSTERED_VALUE_LEN >> 20
        )));
    }
    if label.founding.is_none() && max_value_len > MAX_CLUSTERED_VALUE_LEN {
        return Err(Fault::Refused(format!(
            "a cluster supports values of up to {} MiB: lower --max-value-mb",
            MAX_CLUSTERED_VALUE_LEN >> 20
        )));
    }
    let mut transport = Transport::bind(transport_options(environment, cluster)).map_err(transport_fault)?;
    // Without a cluster, find or found one, and record it in the label.
    if label.founding.is_none() {
        let wish = restored.map_or_else(|| wish(environment, options), |restored| restored.wish);
        let mut formation =
            Bootstrap::new(cluster.own, label.disk, members(cluster), wish, environment.supported_version);
        if let Some(restored) = restored {
            formation = formation.with(restored, draw_offset(environment, root)?);
        }
        if options.engine.is_shard && restored.is_none() {
            formation = formation.for_shard();
        }
        let found = form(root, cluster, formation, &mut transport)?;
        let incarnation = found.next_incarnation(environment.clock.now_ms(), (environment.random)() as u32);
        // Validate the founder's settings now, because they become permanent once the label is written.
        if found.log_file_len.is_none() && restored.is_none() {
            options.engine.check()?;
        }
        label.log_file_len = Some(found.log_file_len.unwrap_or(options.engine.log_file_len));
        let Found { founding, configuration, .. } = found;
        // A restored state fits only a cluster that was founded on it, with this disk.
        let is_other = restored.is_some_and(|restored| restored.wish != Wish::of(&founding));
        label.founding = Some(founding);
        if is_other || restored.is_some() && !label.is_founder() {
            return Err(Fault::Refused(format!(
                "{} holds a restored backup, but the other replicas belong to a cluster that started without it: to \
                 join that cluster, start with an empty folder; to create a new one, restore the backup for all \
                 replicas, and start none of them on its old folder",
                root.display()
            )));
        }
        if !label.is_founder() {
            label.incarnation = incarnation;
        }
        // Only a founder of an empty cluster can derive its first configuration from the founding record.
        let begins_at_once = configuration.start() == Instance::ZERO;
        label.joined = (!label.is_founder() || !begins_at_once).then_some(configuration);
        label::write(environment, root, &label.encode())?;
    }
    // Derive the announcement, the membership and the engine's options from the label.
    let Some(founding) = label.founding.clone() else { unreachable!("the founding was set above") };
    let Some(configuration) = label.first_configuration() else {
        return Err(Fault::InvalidPeerData("the cluster was founded with an invalid member list".into()));
    };
    // Ignore errors here; the engine reports them when it opens the directory.
    let made = Directory::at(root).read_format(environment).ok().filter(|format| format.stage == Stage::Complete);
    let log_file_len =
        made.map(|format| format.log_file_len).or(label.log_file_len).unwrap_or(options.engine.log_file_len);
    let announcement = Announcement {
        members: members(cluster),
        disk: label.disk,
        founding: Some(founding.clone()),
        configuration: Some(configuration.clone()),
        restored: None,
        log_file_len: Some(log_file_len),
        incarnations: Vec::new(),
        reached: Vec::new(),
        is_shard: false,
    };
    transport.set_discovery(announcement.encode());
    let version = made.map_or(founding.version, |format| format.version);
    transport.set_versions(WireVersions::between(version, environment.supported_version));
    let membership =
        Membership { own: label.own, incarnation: label.incarnation, is_founder: label.is_founder(), configuration };
    let identity = Identity { cluster: founding.cluster, seed: founding.seed };
    let engine = EngineOptions {
        segments: founding.segments,
        max_value_len: founding.max_value_len,
        identity: Some(identity),
        version: founding.version,
        log_file_len,
        is_shard: founding.is_shard,
    };
    let cluster_identity = Some(ClusterIdentity { founding, announcement, label });
    Ok((Joined { membership, engine, cluster_identity }, transport))
}

impl ClusterIdentity {
    /// Records that the data directory has been created. From then on, missing files are an error.
    pub(super) fn record_creation(&mut self, engine: &Engine) -> Result<(), Fault> {
        engine.catalog()?.ensure_file()?;
        if self.label.is_made {
            return Ok(());
        }
        self.label.is_made = true;
        label::write(engine.environment(), engine.directory().root(), &self.label.encode())
    }
}

fn members(cluster: &ClusterOptions) -> Vec<ReplicaId> {
    let mut members: Vec<ReplicaId> = cluster.peers.keys().copied().chain([cluster.own]).collect();
    members.sort_unstable();
    members.dedup();
    members
}

/// Returns whether a data directory already belongs to a cluster. If not, startup waits for the peers.
pub(super) fn is_of_a_cluster(environment: &Environment, root: &Path) -> bool {
    intact_label(environment, root).is_some_and(|label| label.founding.is_some())
}

pub(super) fn intact_label(environment: &Environment, root: &Path) -> Option<Label> {
    Label::decode(&label::read(environment, root).ok()??).ok()
}

/// Reads a directory's label. If that fails because the whole directory is unusable, returns that fault instead.
fn label_of(environment: &Environment, root: &Path) -> Result<Option<Vec<u8>>, Fault> {
    match label::read(environment, root) {
        Err(fault @ Fault::Corrupt { .. }) => Err(fault),
        Err(fault) => {
            drop(Directory::take(environment, root)?);
            Err(fault)
        }
        label => label,
    }
}

/// Reads or creates a directory's label. If the directory has no cluster yet, also returns its restored state; the
/// caller must then hold the directory lock.
fn read_label(
    environment: &Environment,
    root: &Path,
    cluster: &ClusterOptions,
) -> Result<(Label, Option<Restored>), Fault> {
    let shown = root.display();
    let is_made = Directory::at(root).has_format(environment)?;
    let Some(bytes) = label::read(environment, root)? else {
        let directory = Directory::at(root);
        if is_made && was_member(environment, &directory, &Catalog::read_only(environment, &directory.catalog())?)? {
            return Err(Fault::corrupt(&label::path_in(root), 0, "the file is missing"));
        }
        let restored = is_made.then(|| restored_in(environment, root)).transpose()?;
        let disk = (environment.random)();
        let label = Label {
            own: cluster.own,
            disk,
            incarnation: FOUNDERS_INCARNATION,
            founding: None,
            is_made: false,
            joined: None,
            log_file_len: None,
        };
        label::write(environment, root, &label.encode())?;
        return Ok((label, restored));
    };
    let label = Label::decode(&bytes).map_err(|what| Fault::Refused(format!("{shown}: {what}")))?;
    // This comes first, because a directory that has joined no cluster may hold the writes of a standalone server.
    let is_restored = label.founding.is_none() && is_made;
    let restored = is_restored.then(|| restored_in(environment, root)).transpose()?;
    if label.own != cluster.own && label.founding.is_none() {
        return Err(Fault::Refused(format!(
            "{shown} was last started as replica {}, and now as replica {}: correct --replica, or remove the folder, \
             which has not joined a cluster yet",
            label.own, cluster.own
        )));
    }
    if label.own != cluster.own {
        return Err(Fault::Refused(format!(
            "{shown} holds the data of replica {}, and this one was started as replica {}: correct the data \
             directory or --replica",
            label.own, cluster.own
        )));
    }
    // `label.is_made` says that the directory was once created, and `is_made` that it has `FORMAT` now.
    if label.is_made && !is_made {
        return Err(Fault::Refused(format!(
            "{shown}/FORMAT is missing: the data directory was partly deleted; {REBUILD_BY_HAND}"
        )));
    }
    if label.is_made {
        // Without its catalog, a member could reuse batch ids (O3) or forget that it has diverged.
        Catalog::check_exists(environment, &Directory::at(root).catalog())?;
    }
    Ok((label, restored))
}

/// Returns the options for the peer transport.
pub(super) fn transport_options(environment: &Environment, cluster: &ClusterOptions) -> TransportOptions {
    TransportOptions {
        peers: cluster.peers.clone(),
        tls: cluster.tls.clone(),
        versions: WireVersions::between(ClusterVersion::OLDEST, environment.supported_version),
        ..TransportOptions::new(cluster.own, cluster.listen, Arc::clone(&environment.random))
    }
}

/// Converts an error of the whole transport into a fault.
pub(super) fn transport_fault(error: TransportError) -> Fault {
    Fault::Refused(format!("peer transport failed: {error}"))
}

/// Returns the parameters for founding an empty cluster.
fn wish(environment: &Environment, options: &ReplicaOptions) -> Wish {
    let random = || (environment.random)();
    let EngineOptions { segments, max_value_len, .. } = options.engine;
    Wish { cluster: random(), seed: random(), segments, max_value_len }
}

/// Exchanges announcements with the other members until this replica's cluster is known.
fn form(
    root: &Path,
    cluster: &ClusterOptions,
    mut formation: Bootstrap,
    transport: &mut Transport,
) -> Result<Found, Fault> {
    let mut announcement = formation.announcement();
    transport.set_discovery(announcement.encode());
    let (mut asked, mut said): (Option<Instant>, Instant) = (None, Instant::now());
    let mut warnings: BTreeMap<ReplicaId, String> = BTreeMap::new();
    let mut answered = BTreeSet::new();
    let mut events = Vec::new();
    tracing::info!(data = %root.display(), "the data directory has no cluster yet: waiting for the other replicas");
    loop {
        if asked.is_none_or(|asked| asked.elapsed() >= ASK_STEP) {
            asked = Some(Instant::now());
            cluster.peers.keys().for_each(|peer| transport.discover(*peer));
        }
        if said.elapsed() >= LOG_INTERVAL {
            said = Instant::now();
            tracing::info!("{}", what_is_awaited(&members(cluster), cluster.own, &answered, &warnings));
            answered.clear();
        }
        transport.poll(ASK_STEP, &mut events).map_err(transport_fault)?;
        for event in events.drain(..) {
            match event {
                TransportEvent::Discovered { peer, blob, is_outgoing, version, .. } => {
                    if cluster.peers.contains_key(&peer)
                        && let Ok(supported) = ClusterVersion::try_from(u16::from(version.get()))
                    {
                        formation.limit_version(supported);
                    }
                    if is_outgoing && !announcement.reached.contains(&peer) {
                        announcement.reached.push(peer);
                        transport.set_discovery(announcement.encode());
                    }
                    answered.insert(peer);
                    let theirs = match blob.is_empty() {
                        true => Err(format!("replica {peer} is damaged, and waits to rebuild itself: see its log")),
                        false => Announcement::decode(&blob).map_err(|error| error.to_string()),
                    };
                    let heard = theirs.and_then(|theirs| formation.heard(peer, &theirs).map_err(|it| it.to_string()));
                    match heard {
                        Ok(None) => drop(warnings.remove(&peer)),
                        Ok(Some(found)) => return Ok(found),
                        Err(what) if warnings.get(&peer) != Some(&what) => {
                            tracing::error!("{what}");
                            warnings.insert(peer, what);
                        }
                        Err(_) => {}
                    }
                }
                TransportEvent::Warning { text, .. } => tracing::warn!("{text}"),
                _ => {}
            }
        }
    }
}

/// Explains why bootstrap is still waiting, given the peers that answered since the last report and the problems with
/// their answers.
fn what_is_awaited(
    members: &[ReplicaId],
    own: ReplicaId,
    answered: &BTreeSet<ReplicaId>,
    warnings: &BTreeMap<ReplicaId, String>,
) -> String {
    if let Some(warning) = answered.iter().find_map(|peer| warnings.get(peer)) {
        return format!("still waiting: {warning}");
    }
    let missing = members.iter().filter(|member| **member != own && !answered.contains(member));
    let missing: Vec<String> = missing.map(ToString::to_string).collect();
    let why = match missing.is_empty() {
        true => format!(
            "all are reachable from here, but replica {} must reach them too: see its log",
            members.first().unwrap_or(&own)
        ),
        false => format!("missing: {}", missing.join(", ")),
    };
    format!("a new cluster starts once all of its replicas are up; {why}")
}

#[cfg(test)]
mod tests {
    use super::{BTreeMap, ReplicaId, what_is_awaited};

    #[test]
    fn waiting_message_names_the_cause() {
        let members @ [one, two, three] = [1, 2, 3].map(|number| ReplicaId::new(number).unwrap());
        let warnings = BTreeMap::from([(one, "add it".to_string())]);
        let recent_condition = |answered: &[ReplicaId], warnings| {
            what_is_awaited(&members, two, &answered.iter().copied().collect(), warnings)
        };
        let none = BTreeMap::new();
        assert!(recent_condition(&[], &none).ends_with("missing: 1, 3"));
        assert!(recent_condition(&[one, three], &none).contains("replica 1 must reach them"));
        assert_eq!(recent_condition(&[one, three], &warnings), "still waiting: add it");
        assert!(
            recent_condition(&[three], &warnings).ends_with("missing: 1"),
            "a silent peer's old problem is ignored"
        );
    }
}
