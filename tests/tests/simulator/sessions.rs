//! Sessions between processes, modelled on the transport. A session opens when both ends are running and reachable.
//! Each end learns of its start and end independently, and messages in flight are lost when it ends.

use crate::injected_bugs::InjectedBug;
use crate::network::Channel;
use crate::plan::{MS, index, replica};
use crate::process::Input;
use crate::world::{Next, World};
use bytes::Bytes;
use skink_replication::paxos::{ReplicaId, SessionNumber};
use skink_replication::types::wire::WireVersion;

/// A session times out after this long without traffic.
const SILENCE: u64 = 400 * MS;

impl World {
    /// Returns the version of a session between the current processes of two machines.
    pub fn wire_version(&self, a: usize, b: usize) -> WireVersion {
        WireVersion::of(self.machines[a].release.min(self.machines[b].release))
    }

    /// Returns whether each machine's release supports the cluster version that the other has recorded.
    fn have_common_version(&self, a: usize, b: usize) -> bool {
        [(a, b), (b, a)].into_iter().all(|(one, other)| {
            let process = self.machines[one].process.as_ref();
            process.is_some_and(|it| it.engine.decided_version() <= self.machines[other].release)
        })
    }

    pub fn connect(&mut self, a: usize, b: usize) {
        if !self.know_each_other(a, b) || !self.have_common_version(a, b) || self.network.session(a, b).is_some() {
            // No retry is needed: a start, the end of a session and a membership change each trigger a new attempt.
            return;
        }
        if !self.network.is_passable(a, b, self.now) {
            let delay = self.random.network.between(10 * MS, 50 * MS);
            return self.plan_in(delay, Next::Connect(a, b));
        }
        let (session, learn) = self.network.connect(a, b, self.now, &mut self.random.network);
        for ((at, peer), when) in [(a, b), (b, a)].into_iter().zip(learn) {
            let life = self.machines[at].life;
            self.plan_in(when - self.now, Next::Connected { at, life, peer, session });
        }
    }

    pub fn connected(&mut self, at: usize, peer: usize, session: u64) {
        if self.network.session(at, peer) != Some(session) {
            return;
        }
        let (incarnation, version) = (self.machines[peer].incarnation, self.wire_version(at, peer));
        let Some(process) = &mut self.machines[at].process else { return };
        let (peer, session) = (replica(peer), SessionNumber::new(session));
        if let Some(before) = process.sessions.insert(peer, session) {
            process.inputs.push(Input::Disconnected { peer, session: before });
        }
        process.inputs.push(Input::Connected { peer, session, incarnation, version });
        self.wake(at);
    }

    pub fn ended(&mut self, at: usize, peer: usize, session: u64) {
        let Some(process) = &mut self.machines[at].process else { return };
        let (peer, session) = (replica(peer), SessionNumber::new(session));
        if process.sessions.get(&peer) == Some(&session) {
            process.sessions.remove(&peer);
            process.inputs.push(Input::Disconnected { peer, session });
            self.wake(at);
        }
    }

    /// Ends a session and schedules a reconnect. Each end is notified independently, and some in-flight messages are
    /// delivered late.
    pub fn cut(&mut self, a: usize, b: usize, pause: u64) {
        let Some(session) = self.network.session(a, b) else { return };
        for (from, to, channel, bytes) in self.network.cut(a, b) {
            if self.has_faults && channel != Channel::Heartbeat && self.random.network.percent(20) {
                let delay = self.random.network.between(5 * MS, 300 * MS);
                self.plan_in(delay, Next::Stray { from, to, session, bytes });
            }
        }
        for (at, peer) in [(a, b), (b, a)] {
            let (life, delay) = (self.machines[at].life, self.random.network.between(0, 15 * MS));
            self.plan_in(delay, Next::Ended { at, life, peer, session });
        }
        self.plan_in(pause, Next::Connect(a.min(b), a.max(b)));
    }

    /// Blocks one direction of a link for `long` microseconds.
    pub fn block(&mut self, from: usize, to: usize, long: u64) {
        if from == to {
            return;
        }
        let until = self.now + long;
        let link = self.network.link(from, to);
        link.blocked_until = link.blocked_until.max(until);
        if let Some(session) = self.network.session(from, to)
            && long > SILENCE
        {
            self.plan_in(SILENCE, Next::Silence { a: from, b: to, session });
        }
    }

    pub fn silence(&mut self, a: usize, b: usize, session: u64) {
        if self.network.session(a, b) == Some(session) && !self.network.is_passable(a, b, self.now) {
            self.cut(a, b, 20 * MS);
        }
    }

    /// Ends the session with a peer and refuses new ones for a while.
    pub fn refuse(&mut self, at: usize, peer: usize) {
        self.network.link(peer, at).refused_until = self.now + 300 * MS;
        self.cut(at, peer, 300 * MS);
    }

    /// Sends a node's message to a peer.
    pub fn send(&mut self, at: usize, peer: ReplicaId, session: SessionNumber, channel: Channel, bytes: Bytes) {
        let to = index(peer);
        // Some heartbeats and payloads may be dropped: late heartbeats are useless, and missing payloads are fetched.
        let loss = match channel {
            Channel::Heartbeat if self.has_faults => 3,
            Channel::Payload if self.has_faults => 1,
            _ => 0,
        };
        if loss > 0 && self.random.network.percent(loss) {
            return;
        }
        let sent = self.network.send((at, to), session.get(), channel, bytes, self.now, &mut self.random.network);
        if let Some(arrival) = sent {
            self.plan_in(arrival - self.now, Next::Arrive { from: at, to, channel });
        }
    }

    pub fn arrive(&mut self, from: usize, to: usize, channel: Channel) {
        match self.network.arrive(from, to, channel, self.now) {
            Ok(None) => {}
            Err(later) => self.plan_in(later - self.now, Next::Arrive { from, to, channel }),
            Ok(Some(bytes)) => {
                let Some(session) = self.network.session(from, to) else { return };
                self.receive(from, to, session, channel, bytes);
            }
        }
    }

    /// Delivers a message from an ended session. The real transport never does, but the node must still recognize it as
    /// stale by its session number.
    pub fn stray(&mut self, from: usize, to: usize, session: u64, bytes: Bytes) {
        self.receive(from, to, session, Channel::Control, bytes);
    }

    fn receive(&mut self, from: usize, to: usize, session: u64, channel: Channel, bytes: Bytes) {
        let overtakes = self.plan.bug == Some(InjectedBug::MessagesAreReordered) && self.random.network.percent(50);
        let version = self.wire_version(from, to);
        let Some(process) = &mut self.machines[to].process else { return };
        let (peer, session) = (replica(from), SessionNumber::new(session));
        let input = match channel {
            Channel::Heartbeat => Input::Heartbeat { peer, bytes, version },
            Channel::Control | Channel::Payload => Input::Received { peer, session, bytes },
        };
        if overtakes {
            let at = process.inputs.len().saturating_sub(2);
            process.inputs.insert(at, input);
        } else {
            process.inputs.push(input);
        }
        self.wake(to);
    }
}
