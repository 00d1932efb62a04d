//! A TCP proxy that delays the traffic between replicas. Unlike netem, it needs no privileges.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Returns a port that forwards to the port `target` until this process exits, with `delay` in each direction.
pub(super) fn proxy(target: u16, delay: Duration) -> io::Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let port = listener.local_addr()?.port();
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            // A failure closes the connection, and the replica connects again.
            let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, target))
                .and_then(|far| forward(&near, &far, delay).and_then(|()| forward(&far, &near, delay)));
        }
    });
    Ok(port)
}

/// Forwards one direction. Reading has its own thread, so that the delays of successive messages overlap.
fn forward(input: &TcpStream, output: &TcpStream, delay: Duration) -> io::Result<()> {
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
        let written = in_flight.iter().try_for_each(|(sent, data)| {
            thread::sleep(delay.saturating_sub(sent.elapsed()));
            output.write_all(&data)
        });
        written.and(output.shutdown(Shutdown::Both))
    });
    Ok(())
}
