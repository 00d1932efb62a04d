//! A flag that any thread can raise and that one task waits for.
//!
//! A connection's task polls its signals each time it wakes, which is twice for a write. Such a poll is a single load,
//! whereas polling a `tokio::sync::Notify` takes a lock.

use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

/// A flag that stays raised.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    /// The lock of `waiter` orders the store before the wake-up, or before the waiter's first load.
    is_raised: AtomicBool,
    waiter: Mutex<Option<Waker>>,
}

/// Unregisters the waiter. Its waker would otherwise keep the memory of a finished task.
struct Waiting<'a>(&'a Signal);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        *self.0.waiter.lock() = None;
    }
}

impl Signal {
    pub(crate) fn raise(&self) {
        self.is_raised.store(true, Ordering::Relaxed);
        self.wake();
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.is_raised.load(Ordering::Relaxed)
    }

    /// Wakes the waiting task, if there is one, without raising the flag.
    pub(crate) fn wake(&self) {
        self.waiter.lock().iter().for_each(Waker::wake_by_ref);
    }

    /// Completes once the flag is raised. There may be one such future at a time, and it must stay in its task.
    pub(crate) async fn raised(&self) {
        let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        *self.waiter.lock() = Some(waker);
        let _waiting = Waiting(self);
        poll_fn(|_| if self.is_raised() { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::Signal;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake, Waker};

    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn waiter_is_woken_every_time_and_released_at_the_end() {
        let (signal, task) = (Signal::default(), Arc::<Task>::default());
        let mut raised = Box::pin(signal.raised());
        let mut is_ready = || raised.as_mut().poll(&mut Context::from_waker(&Waker::from(task.clone()))).is_ready();
        assert!(!is_ready());
        signal.wake();
        assert!(!is_ready());
        signal.raise();
        assert!(is_ready());
        assert_eq!((task.0.load(Ordering::Relaxed), Arc::strong_count(&task)), (2, 1));
    }
}
