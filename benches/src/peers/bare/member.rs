//! One of three bare servers, with the messages and the writes of a leader's order and nothing else: no state, no checksums, no elections, no
//! second thread. What a turn has read from clients is a batch. Where the [`Store`] has a state, that gets all batches when nobody waits for the turn any more,
//! or while a long write goes on.
//!
//! ```text
//! any member:  batch -> both others
//! leader:      ordered -> both followers, and it writes meanwhile
//! follower:    writes what is ordered and here; accepted -> leader
//! leader:      decided, what it has written and one follower accepted -> followers; each member answers its own clients
//! ```

use super::clients::{Answers, CHUNK_BYTES, Clients};
use super::store::Store;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

const MEMBERS: usize = 3;
const LEADER: usize = 0;
/// How often, and after how long, a member that does not listen yet is tried.
const ATTEMPTS: usize = 60_000;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(10);
/// A message begins with the length of its batch, and a [`Standing`], as numbers of 8 bytes.
const HEAD_BYTES: usize = 8 * (1 + 2 * MEMBERS);

/// So many batches of each member.
type Counts = [u64; MEMBERS];

/// What a member tells the others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Standing {
    /// Of the leader what it has ordered, of a follower what it has accepted.
    taken: Counts,
    decided: Counts,
}

/// Who has which batches.
#[derive(Debug, Default)]
struct Order {
    own: usize,
    here: Counts,
    standings: [Standing; MEMBERS],
}

impl Order {
    /// Takes what is here, as far as the leader has ordered it; whether that is more than before, and to be written.
    fn take(&mut self) -> bool {
        let ordered = if self.own == LEADER { self.here } else { self.standings[LEADER].taken };
        let taken = std::array::from_fn(|member| self.here[member].min(ordered[member]));
        std::mem::replace(&mut self.standings[self.own].taken, taken) != taken
    }

    /// To be called while all that is taken is written. Answers how many of the own batches are decided.
    fn decide(&mut self) -> u64 {
        if self.own == LEADER {
            // A follower takes only what the leader took before.
            let [leader, one, other] = &mut self.standings;
            leader.decided = std::array::from_fn(|member| one.taken[member].max(other.taken[member]));
        }
        self.standings[LEADER].decided[self.own]
    }

    /// Whether another member, which knows `told`, waits for how this one stands.
    fn is_news(&self, member: usize, told: &Standing) -> bool {
        let now = &self.standings[self.own];
        (self.own == LEADER || member == LEADER)
            && (now.taken != told.taken || now.decided[member] != told.decided[member])
    }
}

struct Peer {
    member: usize,
    stream: TcpStream,
    told: Standing,
    out: Vec<u8>,
    /// The start of a head whose end hasn't come.
    head: Vec<u8>,
    /// Bytes of a batch that are still to come.
    left: usize,
    /// What has come of its batches and is not executed, if there is a state.
    unexecuted: Option<Vec<u8>>,
}

pub(super) struct Member {
    clients: Clients,
    store: Box<dyn Store>,
    peers: Vec<Peer>,
    order: Order,
    /// Those of the latest own batches.
    waiting: VecDeque<Answers>,
    batch: Vec<u8>,
    chunk: Vec<u8>,
}

impl Member {
    /// Waits for the others, and then listens for clients.
    pub(super) fn meet(port: u16, store: Box<dyn Store>, own: usize, ports: &[u16]) -> io::Result<Self> {
        if ports.len() != MEMBERS || own >= MEMBERS {
            return Err(io::Error::other(format!("there are {MEMBERS} members, each with a port")));
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, ports[own]))?;
        let mut peers = Vec::new();
        for (member, port) in ports.iter().enumerate().take(own) {
            let mut stream = call(*port)?;
            stream.write_all(&[own as u8])?;
            peers.push(Peer::new(member, stream)?);
        }
        for _ in own + 1..MEMBERS {
            let (mut stream, mut member) = (listener.accept()?.0, [0]);
            stream.read_exact(&mut member)?;
            peers.push(Peer::new(usize::from(member[0]) % MEMBERS, stream)?);
        }
        peers.iter_mut().for_each(|peer| peer.unexecuted = store.has_state().then(Vec::new));
        let clients = Clients::listen(port)?;
        peers.iter().try_for_each(|peer| clients.also_wait_for(&peer.stream))?;
        let (order, chunk) = (Order { own, ..Order::default() }, vec![0; 4 * CHUNK_BYTES]);
        Ok(Self { clients, store, peers, order, waiting: VecDeque::new(), batch: Vec::new(), chunk })
    }

    pub(super) fn turn(&mut self) -> io::Result<()> {
        self.batch.clear();
        let answers = self.clients.gather(|bytes| self.batch.extend_from_slice(bytes))?;
        for peer in &mut self.peers {
            peer.receive(&mut self.chunk, self.store.as_mut(), &mut self.order)?;
        }
        let own = self.order.own;
        let undecided = self.order.here[own] - self.order.decide();
        let decided: Vec<Answers> = self.waiting.drain(..self.waiting.len() - undecided as usize).collect();
        if !self.batch.is_empty() {
            self.store.append(&self.batch)?;
            self.order.here[own] += 1;
            self.waiting.push_back(answers);
        }
        // The leader says what it orders before it has written it, a follower what it accepts only after.
        let mut is_due = own == LEADER && self.order.take();
        self.peers.iter_mut().try_for_each(|peer| peer.send(&self.order, &self.batch))?;
        decided.iter().for_each(|answers| self.clients.answer(answers));
        is_due |= self.order.take();
        if is_due {
            if self.store.begin_write()? {
                self.execute()?;
            }
            self.store.write()?;
            self.peers.iter_mut().try_for_each(|peer| peer.send(&self.order, &[]))?;
        }
        self.execute()
    }

    fn execute(&mut self) -> io::Result<()> {
        self.store.execute(&mut self.batch)?;
        self.peers.iter_mut().filter_map(|peer| peer.unexecuted.as_mut()).try_for_each(|came| self.store.execute(came))
    }
}

fn call(port: u16) -> io::Result<TcpStream> {
    for _ in 1..ATTEMPTS {
        match TcpStream::connect((Ipv4Addr::LOCALHOST, port)) {
            Ok(stream) => return Ok(stream),
            Err(_) => std::thread::sleep(ATTEMPT_PAUSE),
        }
    }
    TcpStream::connect((Ipv4Addr::LOCALHOST, port))
}

impl Peer {
    fn new(member: usize, stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Ok(Self {
            member,
            stream,
            told: Standing::default(),
            out: Vec::new(),
            head: Vec::new(),
            left: 0,
            unexecuted: None,
        })
    }

    /// Sends a batch, news, and what had no room before.
    fn send(&mut self, order: &Order, batch: &[u8]) -> io::Result<()> {
        if !batch.is_empty() || order.is_news(self.member, &self.told) {
            self.told = order.standings[order.own];
            let numbers = [batch.len() as u64].into_iter().chain(self.told.taken).chain(self.told.decided);
            self.out.extend(numbers.flat_map(u64::to_le_bytes));
            self.out.extend_from_slice(batch);
        }
        while !self.out.is_empty() {
            match self.stream.write(&self.out) {
                Ok(written) => drop(self.out.drain(..written)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn receive(&mut self, chunk: &mut [u8], store: &mut dyn Store, order: &mut Order) -> io::Result<()> {
        loop {
            let read = match self.stream.read(chunk) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(read) => read,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            };
            self.decode(&chunk[..read], store, order)?;
            if read < chunk.len() {
                return Ok(());
            }
        }
    }

    fn decode(&mut self, mut bytes: &[u8], store: &mut dyn Store, order: &mut Order) -> io::Result<()> {
        while !bytes.is_empty() {
            let wanted = if self.left > 0 { self.left } else { HEAD_BYTES - self.head.len() };
            let (part, rest) = bytes.split_at(wanted.min(bytes.len()));
            bytes = rest;
            if self.left > 0 {
                store.append(part)?;
                self.unexecuted.iter_mut().for_each(|came| came.extend_from_slice(part));
                self.left -= part.len();
                order.here[self.member] += u64::from(self.left == 0);
                continue;
            }
            self.head.extend_from_slice(part);
            if self.head.len() == HEAD_BYTES {
                let number = |index: usize| u64::from_le_bytes(self.head.as_chunks().0[index]);
                let counts = |first: usize| std::array::from_fn(|member| number(first + member));
                order.standings[self.member] = Standing { taken: counts(1), decided: counts(1 + MEMBERS) };
                self.left = number(0) as usize;
                self.head.clear();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_decided_when_the_leader_and_a_follower_that_has_it_took_it() {
        let [mut leader, mut one, mut other] = [0, 1, 2].map(|own| Order { own, ..Order::default() });
        one.here = [0, 1, 0];
        assert!(!one.take(), "it is not ordered");
        leader.here = one.here;
        assert!(leader.take() && !leader.take());
        leader.decide();
        assert_eq!(leader.standings[LEADER].decided, [0; MEMBERS], "the leader alone is no majority");
        (one.standings[LEADER], other.standings[LEADER]) = (leader.standings[LEADER], leader.standings[LEADER]);
        assert!(!other.take(), "it is not there");
        assert!(one.take() && one.is_news(LEADER, &Standing::default()) && !one.is_news(2, &Standing::default()));
        assert_eq!(one.decide(), 0);
        let told = leader.standings[LEADER];
        leader.standings[1] = one.standings[1];
        assert_eq!(leader.decide(), 0);
        assert!(leader.is_news(1, &told) && !leader.is_news(2, &told));
        one.standings[LEADER] = leader.standings[LEADER];
        assert_eq!(one.decide(), 1);
    }
}
