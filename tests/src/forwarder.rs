//! A TCP proxy between replicas, for simulating network partitions, eavesdropping and tampering.
//!
//! ```text
//! replica N --> 127.A.B.NM (this proxy) --> replica M        one connection, in both directions
//! ```
//!
//! A cut direction silently stops forwarding, like a network that drops packets. The data is delivered after the cut
//! heals, if the connection is still open.

use crate::cluster::{Addresses, REPLICAS};
use std::collections::{BTreeSet, HashMap};
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{JoinHandle, ThreadId};
use std::time::Duration;

/// How often a forwarder thread polls the shared state.
const STEP: Duration = Duration::from_millis(5);
/// Minimum length in bytes of data that is tampered with. Only a payload with a large value is that long.
pub const TAMPERED_LEN: usize = 4000;
/// The generator polynomial of CRC-32. Adding it to a frame leaves the checksum valid.
const CRC_POLYNOMIAL: [u8; 5] = [0x41, 0x06, 0x71, 0xdb, 0x01];

/// The faults to inject, the recording, and the shutdown flag.
#[derive(Default)]
struct State {
    cut: BTreeSet<(usize, usize)>,
    /// Connections from an earlier epoch are closed.
    epoch: u64,
    /// While recording, the data of each direction of each connection, by the thread that forwards it.
    recording: Option<HashMap<ThreadId, Vec<u8>>>,
    /// The direction in which to modify the next long piece of data.
    tampered: Option<(usize, usize)>,
    is_over: bool,
}

impl State {
    /// Records data that is about to be forwarded, and modifies it if that was requested.
    fn intercept(&mut self, way: (usize, usize), data: &mut [u8]) {
        if let Some(recording) = &mut self.recording {
            recording.entry(std::thread::current().id()).or_default().extend_from_slice(data);
        }
        if data.len() >= TAMPERED_LEN && self.tampered.take_if(|tampered| *tampered == way).is_some() {
            let middle = data.len() / 2;
            data[middle..].iter_mut().zip(CRC_POLYNOMIAL).for_each(|(byte, bits)| *byte ^= bits);
        }
    }
}

type Shared = Arc<Mutex<State>>;

fn lock(state: &Shared) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The forwarders between all pairs of replicas, which stop on drop.
pub struct Network {
    state: Shared,
    threads: Vec<JoinHandle<()>>,
}

impl Network {
    pub(crate) fn new(addresses: Addresses) -> Network {
        let state = Shared::default();
        let ways = REPLICAS.iter().flat_map(|from| REPLICAS.map(|to| (*from, to))).filter(|(from, to)| from != to);
        let threads = ways.map(|(from, to)| {
            let listener = TcpListener::bind(addresses.way(from, to)).expect("the address is the test's own");
            listener.set_nonblocking(true).expect("a socket need not block");
            let (state, target) = (Arc::clone(&state), addresses.peer(to));
            std::thread::spawn(move || accept(&listener, (from, to), &target, &state))
        });
        Network { threads: threads.collect(), state }
    }

    /// Blocks traffic from one replica to another.
    pub fn cut(&self, from: usize, to: usize) {
        lock(&self.state).cut.insert((from, to));
    }

    /// Blocks all traffic to and from a replica.
    pub fn cut_off(&self, replica: usize) {
        for other in REPLICAS.into_iter().filter(|other| *other != replica) {
            self.cut(replica, other);
            self.cut(other, replica);
        }
    }

    /// Unblocks all traffic.
    pub fn heal(&self) {
        lock(&self.state).cut.clear();
    }

    /// Starts to record all traffic.
    pub fn record(&self) {
        lock(&self.state).recording = Some(HashMap::new());
    }

    /// Ends the recording, and returns the data of each direction of each connection.
    pub fn recorded(&self) -> Vec<Vec<u8>> {
        lock(&self.state).recording.take().unwrap_or_default().into_values().collect()
    }

    /// Modifies the next piece of at least [`TAMPERED_LEN`] bytes from one replica to another, in a way that the
    /// checksum of a frame does not detect.
    pub fn tamper(&self, from: usize, to: usize) {
        lock(&self.state).tampered = Some((from, to));
    }

    /// Closes all connections, as a restarting middlebox would.
    pub fn break_all(&self) {
        lock(&self.state).epoch += 1;
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        lock(&self.state).is_over = true;
        // The threads exit within one `STEP`.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// Accepts connections from one replica, and opens a matching connection to the other for each.
fn accept(listener: &TcpListener, (from, to): (usize, usize), target: &str, state: &Shared) {
    while !lock(state).is_over {
        let Ok((near, _)) = listener.accept() else {
            std::thread::sleep(STEP);
            continue;
        };
        let Ok(far) = TcpStream::connect(target) else { continue };
        let epoch = lock(state).epoch;
        for (input, output, way) in [(&near, &far, (from, to)), (&far, &near, (to, from))] {
            let (Ok(input), Ok(output)) = (input.try_clone(), output.try_clone()) else { continue };
            let state = Arc::clone(state);
            std::thread::spawn(move || carry(input, output, way, epoch, &state));
        }
    }
}

/// Forwards one direction of a connection while that direction is not cut.
fn carry(mut input: TcpStream, mut output: TcpStream, way: (usize, usize), epoch: u64, state: &Shared) {
    let is_set = input.set_nonblocking(false).and(input.set_read_timeout(Some(STEP * 4))).and(output.set_nodelay(true));
    let mut buffer = vec![0; 64 << 10];
    let mut held = 0..0;
    while is_set.is_ok() {
        let (is_cut, is_over) = {
            let state = lock(state);
            (state.cut.contains(&way), state.is_over || state.epoch != epoch)
        };
        if is_over {
            break;
        }
        if is_cut {
            std::thread::sleep(STEP);
            continue;
        }
        if held.is_empty() {
            match input.read(&mut buffer) {
                Ok(0) => break,
                Ok(len) => {
                    lock(state).intercept(way, &mut buffer[..len]);
                    held = 0..len;
                }
                Err(error) if [ErrorKind::WouldBlock, ErrorKind::TimedOut].contains(&error.kind()) => {}
                Err(_) => break,
            }
            // The direction may have been cut during the read.
            continue;
        }
        if output.write_all(&buffer[held.clone()]).is_err() {
            break;
        }
        held = 0..0;
    }
    // Close the other direction too.
    let _ = input.shutdown(Shutdown::Both);
    let _ = output.shutdown(Shutdown::Both);
}
