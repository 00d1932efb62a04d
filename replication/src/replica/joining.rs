//! Before a replica can run: which cluster its data directory belongs to, or is going to. One that is alone is a cluster of
//! one, which nobody else hears of.

use super::restored::restored_in;
use super::{ClusterOptions, ReplicaOptions};
use crate::formation::{Announcement, FOUNDERS_INCARNATION, Formation, Found, Founding, Label, Restored, Wish};
use crate::node::Membership;
use crate::paxos::{Configuration, ReplicaId};
use crate::transport::{Secret, Transport, TransportError, TransportEvent, TransportOptions};
use skink_engine::directory::{Directory, Stage};
use skink_engine::engine::{EngineOptions, Identity};
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::label;
use skink_engine::position::Instance;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often others are asked what they are.
const ASK_STEP: Duration = Duration::from_millis(200);
/// How often it is said who is missing.
const SAY_STEP: Duration = Duration::from_secs(10);
/// Longest value in a cluster, in bytes: with its key, and what else is in the message, it is to fit one.
const MAX_VALUE_LEN: u32 = 63 << 20;

/// A replica that knows its cluster.
pub(super) struct Joined {
    pub(super) membership: Membership,
    /// What its data directory is made with.
    pub(super) engine: EngineOptions,
    /// `None` where there is nobody else.
    pub(super) company: Option<Company>,
}

/// What a replica among others knows of itself.
pub(super) struct Company {
    pub(super) founding: Founding,
    /// What it tells others about itself.
    pub(super) announcement: Announcement,
    pub(super) label: Label,
}

/// A replica that is alone, with a transport that has nobody to talk to.
///
/// # Errors
/// The directory belongs to a replica of a cluster.
pub(super) fn alone(
    environment: &Environment,
    root: &Path,
    options: &ReplicaOptions,
) -> Result<(Joined, Transport), Fault> {
    // One that was about to begin a cluster with what it holds, and did not, can still go on alone.
    let label = label_of(environment, root)?;
    let is_made = Directory::at(root).has_format(environment)?;
    let is_of_no_cluster =
        label.as_ref().is_some_and(|label| Label::decode(label).is_ok_and(|it| it.founding.is_none()));
    if is_of_no_cluster && !is_made {
        drop(Directory::take(environment, root)?);
        return Err(Fault::Refused(format!(
            "a replica was started on {}, and has not met the others yet: start it with --replica and --cluster; or, as it holds no data, \
             remove the folder and begin anew",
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
    Ok((Joined { membership, engine: options.engine, company: None }, transport.map_err(transport_fault)?))
}

/// Finds out which cluster a data directory belongs to, and listens for the others. With an empty one, it waits for the other
/// members.
///
/// # Errors
/// The directory belongs to something else, or the settings can't be used.
pub(super) fn join(
    environment: &Environment,
    root: &Path,
    options: &ReplicaOptions,
    cluster: &ClusterOptions,
) -> Result<(Joined, Transport), Fault> {
    // The wait for the others can take days. What is found here now must be what the cluster is founded on then.
    let _held = (!is_of_a_cluster(environment, root)).then(|| Directory::take(environment, root)).transpose()?;
    let (mut label, restored) = read_label(environment, root, cluster)?;
    let max_value_len = restored.map_or(options.engine.max_value_len, |restored| restored.wish.max_value_len);
    if let Some(restored) = restored.filter(|restored| restored.wish.max_value_len > MAX_VALUE_LEN) {
        return Err(Fault::Refused(format!(
            "{} is of a server that takes values of up to {} MiB; replicas send each other values whole, of up to {} MiB: start it \
             without --cluster, and copy its keys to a new cluster",
            root.display(),
            restored.wish.max_value_len >> 20,
            MAX_VALUE_LEN >> 20
        )));
    }
    if label.founding.is_none() && max_value_len > MAX_VALUE_LEN {
        return Err(Fault::Refused(format!(
            "replicas send each other values whole, of up to {} MiB: make the longest value shorter (--max-value-mb)",
            MAX_VALUE_LEN >> 20
        )));
    }
    let mut transport = Transport::bind(transport_options(environment, cluster)?).map_err(transport_fault)?;
    if label.founding.is_none() {
        let wish = restored.map_or_else(|| wish(environment, options), |restored| restored.wish);
        let mut formation = Formation::new(cluster.own, label.disk, members(cluster), wish);
        if let Some(restored) = restored {
            formation = formation.with(restored);
        }
        let found = form(root, cluster, formation, &mut transport)?;
        let incarnation = found.next_incarnation(environment.clock.now_ms(), (environment.random)() as u32);
        // The first one's settings are those of the cluster for good, as soon as its label has them.
        if found.log_file_len.is_none() && restored.is_none() {
            options.engine.check()?;
        }
        label.log_file_len = Some(found.log_file_len.unwrap_or(options.engine.log_file_len));
        let Found { founding, configuration, .. } = found;
        let is_other = restored.is_some_and(|restored| restored.wish != Wish::of(&founding));
        label.founding = Some(founding);
        if is_other || restored.is_some() && !label.is_founder() {
            return Err(Fault::Refused(format!(
                "{} was restored, and the other replicas are of a cluster that has begun without that: to come into that one, start \
                 with an empty folder; to begin a new one, restore the backup for all replicas, and start none of them on its old \
                 folder",
                root.display()
            )));
        }
        if !label.is_founder() {
            label.incarnation = incarnation;
        }
        let begins_at_once = configuration.start() == Instance::ZERO;
        label.joined = (!label.is_founder() || !begins_at_once).then_some(configuration);
        label::write(environment, root, &label.encode())?;
    }
    let Some(founding) = label.founding.clone() else { unreachable!("it was just found out") };
    let Some(configuration) = label.first_configuration() else {
        return Err(Fault::Refused("the cluster was founded with members that can't be".into()));
    };
    // What is wrong with a directory is told by who opens it.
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
    };
    transport.set_discovery(announcement.encode());
    let membership =
        Membership { own: label.own, incarnation: label.incarnation, is_founder: label.is_founder(), configuration };
    let identity = Identity { cluster: founding.cluster, seed: founding.seed };
    let engine = EngineOptions {
        segments: founding.segments,
        max_value_len: founding.max_value_len,
        identity: Some(identity),
        log_file_len,
    };
    let company = Some(Company { founding, announcement, label });
    Ok((Joined { membership, engine, company }, transport))
}

impl Company {
    /// The data directory was made: from now on its parts are missed where they are not there.
    pub(super) fn is_made(&mut self, environment: &Environment, root: &Path) -> Result<(), Fault> {
        if self.label.is_made {
            return Ok(());
        }
        self.label.is_made = true;
        label::write(environment, root, &self.label.encode())
    }
}

fn members(cluster: &ClusterOptions) -> Vec<ReplicaId> {
    let mut members: Vec<ReplicaId> = cluster.peers.keys().copied().chain([cluster.own]).collect();
    members.sort_unstable();
    members.dedup();
    members
}

/// Whether it is known which cluster a data directory is of. If not, a start waits for the others.
pub(super) fn is_of_a_cluster(environment: &Environment, root: &Path) -> bool {
    let label = label::read(environment, root).ok().flatten();
    label.and_then(|label| Label::decode(&label).ok()).is_some_and(|label| label.founding.is_some())
}

/// A directory's label. Where it can't be read as the directory can't be used at all, the fault says that.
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

/// A directory's label, and what was restored there if it is not part of a cluster yet: then it must be held.
fn read_label(
    environment: &Environment,
    root: &Path,
    cluster: &ClusterOptions,
) -> Result<(Label, Option<Restored>), Fault> {
    let shown = root.display();
    let is_made = Directory::at(root).has_format(environment)?;
    let Some(bytes) = label::read(environment, root)? else {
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
    if label.own != cluster.own && label.founding.is_none() {
        return Err(Fault::Refused(format!(
            "{shown} was last started as replica {}, and now as replica {}: correct --replica; or, as it is of no cluster yet, remove \
             the folder and begin anew",
            label.own, cluster.own
        )));
    }
    if label.own != cluster.own {
        return Err(Fault::Refused(format!(
            "{shown} holds the data of replica {}, and this one was started as replica {}: name the right folder or --replica",
            label.own, cluster.own
        )));
    }
    if label.is_made && !is_made {
        return Err(Fault::Refused(format!(
            "{shown}/FORMAT is missing: the data directory was deleted in part; remove all of the folder, and this \
             replica gets the state from the others"
        )));
    }
    let is_restored = label.founding.is_none() && is_made;
    let restored = is_restored.then(|| restored_in(environment, root)).transpose()?;
    Ok((label, restored))
}

/// The settings of the transport to the other replicas.
pub(super) fn transport_options(
    environment: &Environment,
    cluster: &ClusterOptions,
) -> Result<TransportOptions, Fault> {
    let secret = match &cluster.secret {
        None => None,
        Some(bytes) => Some(Secret::new(bytes.clone()).ok_or_else(|| {
            Fault::Refused(format!("the cluster's secret must have at least {} bytes", Secret::MIN_LEN))
        })?),
    };
    Ok(TransportOptions {
        peers: cluster.peers.clone(),
        secret,
        versions: cluster.versions,
        ..TransportOptions::new(cluster.own, cluster.listen, Arc::clone(&environment.random))
    })
}

/// A fault of the transport as a whole.
pub(super) fn transport_fault(error: TransportError) -> Fault {
    Fault::Refused(format!("the connections to other replicas: {error}"))
}

/// What an empty cluster is founded as.
fn wish(environment: &Environment, options: &ReplicaOptions) -> Wish {
    let random = || (environment.random)();
    let EngineOptions { segments, max_value_len, .. } = options.engine;
    Wish { cluster: random(), seed: random(), segments, max_value_len }
}

/// Waits for the other members, until it is known which cluster this is.
fn form(
    root: &Path,
    cluster: &ClusterOptions,
    mut formation: Formation,
    transport: &mut Transport,
) -> Result<Found, Fault> {
    transport.set_discovery(formation.announcement().encode());
    let (mut asked, mut said): (Option<Instant>, Instant) = (None, Instant::now());
    let mut troubles: BTreeMap<ReplicaId, String> = BTreeMap::new();
    let mut answered = BTreeSet::new();
    let mut events = Vec::new();
    tracing::info!(data = %root.display(), "the data directory is of no cluster yet: waiting for the other replicas");
    loop {
        if asked.is_none_or(|asked| asked.elapsed() >= ASK_STEP) {
            asked = Some(Instant::now());
            cluster.peers.keys().for_each(|peer| transport.discover(*peer));
        }
        if said.elapsed() >= SAY_STEP {
            said = Instant::now();
            tracing::info!("{}", what_is_awaited(&members(cluster), cluster.own, &answered, &troubles));
            answered.clear();
        }
        transport.poll(ASK_STEP, &mut events).map_err(transport_fault)?;
        for event in events.drain(..) {
            match event {
                TransportEvent::Discovered { peer, blob } => {
                    answered.insert(peer);
                    let heard =
                        Announcement::decode(&blob).and_then(|announcement| formation.heard(peer, &announcement));
                    match heard {
                        Ok(None) => drop(troubles.remove(&peer)),
                        Ok(Some(found)) => return Ok(found),
                        Err(what) if troubles.get(&peer) != Some(&what) => {
                            tracing::error!("{what}");
                            troubles.insert(peer, what);
                        }
                        Err(_) => {}
                    }
                }
                TransportEvent::Trouble { text, .. } => tracing::warn!("{text}"),
                _ => {}
            }
        }
    }
}

/// Why the wait goes on, by who has answered since that was last said, and what was wrong with their answers.
fn what_is_awaited(
    members: &[ReplicaId],
    own: ReplicaId,
    answered: &BTreeSet<ReplicaId>,
    troubles: &BTreeMap<ReplicaId, String>,
) -> String {
    if let Some(trouble) = answered.iter().find_map(|peer| troubles.get(peer)) {
        return format!("still waiting: {trouble}");
    }
    let missing = members.iter().filter(|member| **member != own && !answered.contains(member));
    let missing: Vec<String> = missing.map(ToString::to_string).collect();
    let why = match missing.is_empty() {
        true => format!(
            "all answer here, and replica {} must reach them, too: see its log",
            members.first().unwrap_or(&own)
        ),
        false => format!("missing: {}", missing.join(", ")),
    };
    format!("a new cluster begins when all of its replicas are there; {why}")
}

#[cfg(test)]
mod tests {
    use super::{BTreeMap, ReplicaId, what_is_awaited};

    #[test]
    fn who_waits_says_what_for() {
        let members @ [one, two, three] = [1, 2, 3].map(|number| ReplicaId::new(number).unwrap());
        let troubles = BTreeMap::from([(one, "add it".to_string())]);
        let says = |answered: &[ReplicaId], troubles| {
            what_is_awaited(&members, two, &answered.iter().copied().collect(), troubles)
        };
        let none = BTreeMap::new();
        assert!(says(&[], &none).ends_with("missing: 1, 3"));
        assert!(says(&[one, three], &none).contains("replica 1 must reach them"));
        assert_eq!(says(&[one, three], &troubles), "still waiting: add it");
        assert!(says(&[three], &troubles).ends_with("missing: 1"), "what it said before it went counts no more");
    }
}
