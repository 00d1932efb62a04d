//! Bugs that a simulator switches on, to show that its checkers find them. Only test builds have the switch.

/// A breach of the rules for writes in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// A completed write counts as durable, although an earlier one is still in flight.
    EarlierWriteIsNotAwaited,
    /// A hole ends the WAL, although a later write proves that it was durable.
    ProofIsIgnored,
    /// The writes after a hole stay on the disk, where a later scan can reach them.
    DroppedWritesAreKept,
}

#[cfg(feature = "testing")]
thread_local! {
    static INJECTED: std::cell::Cell<Option<Flaw>> = const { std::cell::Cell::new(None) };
}

#[cfg(feature = "testing")]
impl Flaw {
    /// Sets the flaw of every WAL that this thread uses from now on.
    pub fn inject(flaw: Option<Flaw>) {
        INJECTED.set(flaw);
    }

    pub(super) fn is_injected(self) -> bool {
        INJECTED.get() == Some(self)
    }
}

#[cfg(not(feature = "testing"))]
impl Flaw {
    pub(super) fn is_injected(self) -> bool {
        false
    }
}
