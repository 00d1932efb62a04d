//! What goes wrong on a simulated disk.

/// Which faults the disk injects.
#[derive(Debug, Clone, Copy)]
pub struct Faults {
    /// Bytes of all files together; growing past it is a full disk.
    pub capacity: u64,
    /// Syncs and durable writes until one fails, if any does.
    pub syncs_until_failure: Option<u64>,
    /// Syncs, durable writes left out, until they fail and say that the disk is full, if they do.
    pub syncs_until_full: Option<u64>,
    /// Operations that change something until the power is cut in the middle of one, if it is.
    pub changes_until_power_cut: Option<u64>,
    /// Reads until a single one gives zeros, if any does.
    pub reads_until_zeros: Option<u64>,
}

impl Default for Faults {
    fn default() -> Self {
        Faults {
            capacity: u64::MAX,
            syncs_until_failure: None,
            syncs_until_full: None,
            changes_until_power_cut: None,
            reads_until_zeros: None,
        }
    }
}
