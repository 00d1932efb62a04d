//! Prefetches the keys that local clients wait for during a hand-off, ahead of their segments.
//!
//! ```text
//! a read arrives ---- request its keys --------.
//!                '--- request its read index --'--> answer when both have arrived
//! a write arrives --- request the keys it reads and propose it; keys that it only overwrites are not needed
//! ```

use super::Node;
use crate::batch::LocalCommand;
use crate::node::ReadSet;
use crate::node::partial_batch::touches_of;
use skink_engine::key::KeyHash;

impl Node {
    /// Returns whether a key is present as of the hand-off's cut or newer. If not, requests it.
    pub(in crate::node) fn is_covered_by_handoff(&mut self, hash: KeyHash) -> bool {
        let Some(open) = self.handoffs.open() else { return true };
        let is_here = open.has(hash);
        if !is_here {
            open.want(hash);
        }
        is_here
    }

    /// Prefetches the keys of a read that has just arrived.
    pub(in crate::node) fn prefetch_read(&mut self, touches: &[ReadSet]) {
        let now = self.now;
        let Some(open) = self.handoffs.open() else { return };
        open.served = now;
        for touches in touches {
            if let ReadSet::Keys(keys) = touches {
                self.prefetch(keys.iter().map(|key| key.hash));
            }
        }
    }

    /// Prefetches the keys that the commands of a new local batch need.
    pub(in crate::node) fn prefetch_batch(&mut self, commands: &[LocalCommand]) {
        let now = self.now;
        let Some(open) = self.handoffs.open() else { return };
        open.served = now;
        for local in commands.iter().filter(|local| !local.command.is_blind()) {
            if let Some(keys) = touches_of(&local.command, &|key| self.engine.hash(key)) {
                self.prefetch(keys);
            }
        }
    }

    fn prefetch(&mut self, keys: impl IntoIterator<Item = KeyHash>) {
        for key in keys {
            let _ = self.is_covered_by_handoff(key);
        }
    }
}
