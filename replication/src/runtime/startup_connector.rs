//! Opens peer sessions on a separate thread while the replica opens its data directory. The two take about equally
//! long.

use super::joining::transport_fault;
use crate::thread::spawn;
use crate::transport::{Transport, TransportError, TransportEvent, Waker};
use skink_engine::error::Fault;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Maximum buffered events. At the limit the thread stops polling, which applies backpressure to the senders.
const MAX_EVENTS: usize = 1024;
/// Maximum total bytes of buffered message bodies.
const MAX_BYTES: usize = 64 << 20;
/// Poll timeout. The poll is interrupted once the data directory is open.
const STEP: Duration = Duration::from_millis(100);

/// A transport and its buffered events.
type Met = (Transport, Vec<TransportEvent>);

/// The thread that polls the transport during startup.
pub(super) struct StartupConnector {
    is_over: Arc<AtomicBool>,
    waker: Waker,
    thread: Option<JoinHandle<Result<Met, TransportError>>>,
}

/// Stops the thread, including when opening the data directory fails and `end` is never called.
impl Drop for StartupConnector {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Release);
        // If the wake-up fails, the thread exits after its poll times out.
        let _ = self.waker.wake();
        // A rebuild listens on the same address.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn has_capacity(events: &[TransportEvent]) -> bool {
    let len = |event: &TransportEvent| if let TransportEvent::Received { body, .. } = event { body.len() } else { 0 };
    events.len() < MAX_EVENTS && events.iter().map(len).sum::<usize>() < MAX_BYTES
}

impl StartupConnector {
    pub(super) fn begin(mut transport: Transport) -> Result<StartupConnector, Fault> {
        let (is_over, waker) = (Arc::new(AtomicBool::new(false)), transport.waker());
        let must_end = Arc::clone(&is_over);
        let thread = spawn("skink-bootstrap", move || {
            let mut events = Vec::new();
            while !must_end.load(Ordering::Acquire) {
                if has_capacity(&events) {
                    transport.poll(STEP, &mut events)?;
                } else {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
            Ok((transport, events))
        })?;
        Ok(StartupConnector { is_over, waker, thread: Some(thread) })
    }

    /// Stops the thread and returns the transport with its buffered events.
    ///
    /// # Errors
    /// The transport failed.
    pub(super) fn end(mut self) -> Result<Met, Fault> {
        let thread = self.thread.take();
        drop(self);
        let met = thread.and_then(|thread| thread.join().ok());
        let met =
            met.ok_or_else(|| Fault::Bug("the startup connection thread panicked on a broken invariant".into()))?;
        met.map_err(transport_fault)
    }
}
