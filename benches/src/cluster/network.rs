//! TCP proxies that delay or drop the traffic between servers. Unlike netem, they need no privileges.

use super::{Contender, System};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// The links between the servers of a cluster.
#[derive(Debug)]
pub(super) struct Network {
    /// For each server, the ports at which it reaches all servers.
    dialed: Vec<Vec<u16>>,
    isolated: Arc<OnceLock<usize>>,
}

impl Network {
    /// Connects servers that listen on the ports `targets`, through proxies if the contender has a round-trip time.
    pub(super) fn new(contender: &Contender, targets: &[u16]) -> io::Result<Self> {
        let isolated = Arc::default();
        let port = |from: Option<usize>, to: usize| {
            let link = |time: Duration| Link { from, to, delay: time / 2, isolated: Arc::clone(&isolated) };
            contender.round_trip.map_or(Ok(targets[to]), |time| proxy(targets[to], link(time)))
        };
        let ports = |from| (0..targets.len()).map(|to| port(from, to)).collect::<io::Result<Vec<_>>>();
        let dialed = match contender.system {
            System::Skink => (0..targets.len()).map(Some).map(ports).collect::<io::Result<_>>()?,
            // These must agree on each other's addresses.
            _ => vec![ports(None)?; targets.len()],
        };
        Ok(Self { dialed, isolated })
    }

    pub(super) fn dialed_by(&self, server: usize) -> &[u16] {
        &self.dialed[server]
    }

    /// Silently drops a server's traffic from now on. This works once, for a replica of Skink or Valkey's first primary.
    pub(super) fn isolate(&self, server: usize) {
        self.isolated.get_or_init(|| server);
    }
}

#[derive(Clone)]
struct Link {
    /// `None` if all servers share the link.
    from: Option<usize>,
    to: usize,
    /// The delay in each direction.
    delay: Duration,
    isolated: Arc<OnceLock<usize>>,
}

impl Link {
    fn is_cut(&self) -> bool {
        self.isolated.get().is_some_and(|server| self.from == Some(*server) || self.to == *server)
    }
}

/// Returns a port that forwards to the port `target` until this process exits.
fn proxy(target: u16, link: Link) -> io::Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let port = listener.local_addr()?.port();
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            // A failure closes the connection, and the replica connects again.
            let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, target))
                .and_then(|far| forward(&near, &far, link.clone()).and_then(|()| forward(&far, &near, link.clone())));
        }
    });
    Ok(port)
}

/// Forwards one direction. Reading has its own thread, so that the delays of successive messages overlap.
fn forward(input: &TcpStream, output: &TcpStream, link: Link) -> io::Result<()> {
    let (mut input, mut output) = (input.try_clone()?, output.try_clone()?);
    output.set_nodelay(true)?;
    let (sender, in_flight) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = input.read(&mut buffer)
            && sender.send((Instant::now(), buffer[..len].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let written = in_flight.iter().filter(|_| !link.is_cut()).try_for_each(|(sent, data)| {
            thread::sleep(link.delay.saturating_sub(sent.elapsed()));
            output.write_all(&data)
        });
        if link.is_cut() { written } else { written.and(output.shutdown(Shutdown::Both)) }
    });
    Ok(())
}
