//! The range of live command numbers, which starts at the oldest incomplete command.
//!
//! Commands are numbered consecutively. Bulk structures (lists and table entries) store only the low 30 bits of a
//! number, called a *tag*. A tag identifies either a command in the span or a completed one.

/// Bits in a tag. The other two bits of a `u32` distinguish tags from other values stored in their place.
const TAG_BITS: u32 = 30;
const TAG_MASK: u32 = (1 << TAG_BITS) - 1;
/// Maximum commands in a span: half the tag space, so that old and new tags can be distinguished.
pub(super) const MAX_SPAN: u64 = 1 << (TAG_BITS - 1);

/// Returns the tag of a command number.
pub(super) fn tag(number: u64) -> u32 {
    number as u32 & TAG_MASK
}

/// The commands from the watermark (the oldest incomplete command) to the newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Span {
    /// The watermark.
    pub(super) first: u64,
    /// The number of the next command.
    pub(super) end: u64,
}

impl Span {
    /// Returns the full number of a command in the span, given its tag.
    pub(super) fn number(self, tag: u32) -> u64 {
        self.first + u64::from(tag.wrapping_sub(self.first as u32) & TAG_MASK)
    }

    /// Returns whether a tag identifies a command in the span. All other tags belong to completed commands.
    #[inline]
    pub(super) fn contains(self, tag: u32) -> bool {
        self.number(tag) < self.end
    }
}
