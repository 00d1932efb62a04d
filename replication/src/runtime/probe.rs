//! The check of a new replica before it is added.
//!
//! A new member counts towards the quorum at once, so one that cannot join costs the cluster its fault tolerance. The
//! probe runs the discovery handshake against the given address, which verifies the replica's id, certificate and
//! protocol version, and then inspects what the replica announces. It has its own thread and its own transport,
//! so it neither blocks nor changes the replica.

use super::ClusterOptions;
use super::joining::transport_options;
use crate::batch::Refusal;
use crate::cluster::bootstrap::Announcement;
use crate::constants::timeouts::NEW_MEMBER_TIMEOUT;
use crate::paxos::ReplicaId;
use crate::transport::{Transport, TransportEvent, TransportOptions};
use crate::types::wire::WireVersions;
use skink_engine::engine::Engine;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The pause between two attempts. Each tries the next address of the host name.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A check in progress.
pub(super) struct Probe(JoinHandle<Result<(), Refusal>>);

impl Probe {
    /// Starts to check `newcomer` at `address`. `own` is what this replica announces, and `running` lists the
    /// replicas that are known to be up.
    pub(super) fn start(
        engine: &Engine,
        cluster: &ClusterOptions,
        own: Announcement,
        running: Vec<ReplicaId>,
        newcomer: ReplicaId,
        address: &str,
    ) -> Result<Probe, Refusal> {
        let options = TransportOptions {
            listen: None,
            peers: [(newcomer, address.to_owned())].into(),
            versions: WireVersions::between(engine.decided_version(), engine.supported_version()),
            ..transport_options(engine.environment(), cluster)
        };
        let run = move || {
            let verdict = probe(options, &own, &running, newcomer);
            verdict.map_err(|reason| {
                Refusal::Rejected(format!("replica {newcomer} was not added, and the cluster is unchanged: {reason}"))
            })
        };
        let thread = std::thread::Builder::new().name("skink-probe".into()).spawn(run);
        thread
            .map(Probe)
            .map_err(|error| Refusal::Rejected(format!("cannot start a thread to check the new replica: {error}")))
    }

    pub(super) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Whether the replica may be added, or why not. Blocks until the probe [is finished](Probe::is_finished).
    pub(super) fn verdict(self) -> Result<(), Refusal> {
        self.0.join().unwrap_or_else(|_| {
            Err(Refusal::Rejected("the check of the new replica failed; see the server's log".into()))
        })
    }
}

/// Fetches the newcomer's announcement until it is acceptable, or the time is up.
fn probe(
    options: TransportOptions,
    own: &Announcement,
    running: &[ReplicaId],
    newcomer: ReplicaId,
) -> Result<(), Refusal> {
    let mut transport = Transport::bind(options).map_err(|error| Refusal::Rejected(error.to_string()))?;
    transport.set_discovery(own.encode());
    let (began, mut events, mut failures) = (Instant::now(), Vec::new(), Vec::new());
    let (mut next_attempt, mut unreached) = (began, Vec::new());
    while began.elapsed() < NEW_MEMBER_TIMEOUT {
        if Instant::now() >= next_attempt {
            next_attempt = Instant::now() + RETRY_INTERVAL;
            transport.discover(newcomer);
        }
        transport.poll(RETRY_INTERVAL, &mut events).map_err(|error| Refusal::Rejected(error.to_string()))?;
        for event in events.drain(..) {
            match event {
                TransportEvent::Discovered { blob, .. } => {
                    let theirs = Announcement::decode(&blob)
                        .map_err(|what| Refusal::Rejected(format!("its release is incompatible: {what}")))?;
                    check(own, newcomer, &theirs)?;
                    // The newcomer dials the members, so its addresses for them must work, too. It may need a moment.
                    let is_unreached = |peer: &&ReplicaId| {
                        **peer != newcomer && theirs.members.contains(peer) && !theirs.reached.contains(peer)
                    };
                    unreached = running.iter().filter(is_unreached).map(ToString::to_string).collect();
                    if unreached.is_empty() {
                        return Ok(());
                    }
                }
                TransportEvent::Warning { text, .. } => failures.push(text),
                _ => {}
            }
        }
    }
    if !unreached.is_empty() {
        return Err(Refusal::Rejected(format!(
            "it cannot connect to replica {}. Check that its --cluster setting has the members' peer addresses, \
             not their client addresses, and see its log",
            unreached.join(" and replica ")
        )));
    }
    let failure = if failures.is_empty() { "no answer in time".into() } else { failures.join("; ") };
    Err(Refusal::Rejected(format!(
        "the handshake failed ({failure}). Start the new replica first, with --replica {newcomer} and, if the \
         others have one, a certificate from their CA. Give its peer address, not its client address"
    )))
}

/// Whether a replica that announces `theirs` can join the cluster that announces `own`.
fn check(own: &Announcement, newcomer: ReplicaId, theirs: &Announcement) -> Result<(), Refusal> {
    let content = match (&theirs.founding, &theirs.restored) {
        (Some(_), _) if theirs.founding == own.founding => Some("data from an earlier membership in this cluster"),
        (Some(_), _) => Some("the data of another cluster"),
        (None, Some(_)) => Some("a restored backup"),
        (None, None) => None,
    };
    if let Some(content) = content {
        return Err(Refusal::Rejected(format!(
            "its data directory holds {content}. Check the address, or restart it with an empty directory"
        )));
    }
    // The newcomer learns the addresses of members that were added later from the cluster, and the others from its own
    // settings.
    let Some(members) = own.members_in_force() else { unreachable!("a running replica has a configuration") };
    let is_unknown = |member: &&ReplicaId| members.address(**member).is_none() && !theirs.members.contains(member);
    let unknown: Vec<String> = members.members().iter().filter(is_unknown).map(ToString::to_string).collect();
    if unknown.is_empty() {
        return Ok(());
    }
    Err(Refusal::Rejected(format!(
        "its --cluster setting lacks replica {}. Restart it with all current members and replica {newcomer} in \
         --cluster",
        unknown.join(" and replica ")
    )))
}
