//! Fault injection for the simulated disk.

/// Which faults the disk injects.
#[derive(Debug, Clone, Copy)]
pub struct Faults {
    /// Disk capacity in bytes; growing past it fails with a full disk.
    pub capacity: u64,
    /// Number of syncs and durable writes that succeed before they start to fail.
    pub syncs_until_failure: Option<u64>,
    /// Number of syncs (excluding durable writes) that succeed before they report a full disk.
    pub syncs_until_full: Option<u64>,
    /// Number of mutating operations that succeed before a power cut interrupts one.
    pub changes_until_power_cut: Option<u64>,
    /// Number of reads that succeed before a single read returns zeros.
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
