//! The rules of `docs/internals/consensus.md` as switches, so that tests can disable one and show that it is necessary.
//!
//! Without the `testing` feature there are no switches, and every rule is enabled.

macro_rules! rules {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A rule that can be switched off.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Rule {
            $($(#[$doc])* $name,)*
        }

        impl Rule {
            /// Every rule.
            pub const ALL: &'static [Rule] = &[$(Rule::$name),*];
        }
    };
}

rules! {
    /// 1: a suffix requested from below the base starts with a gap.
    MarkGap,
    /// 2: entries, promise, accepted round and decided index of a cycle are one frame.
    OneFrame,
    /// 3: an installed checkpoint raises the promise to the one in its manifest.
    RaisePromise,
    /// 3: an installed checkpoint keeps the accepted round.
    KeepRound,
    /// 3: an installed checkpoint keeps the accepted entries above it.
    KeepTail,
    /// 3: all sessions restart after a checkpoint is installed.
    NewSessions,
    /// 3: a leader that had to install a checkpoint takes a new ballot.
    TakeBallotAfterInstall,
    /// 4: an AcceptSync with a gap waits for a checkpoint.
    GapInSync,
    /// 4: a Promise with a gap waits for a checkpoint.
    GapInPromise,
    /// 4: a Promise with a gap is released once a quorum has formed without it.
    ReleaseGap,
    /// 5: an AcceptSync that starts below the decided index is trimmed.
    CutOverlap,
    /// 6: an AcceptDecide waits for its payloads.
    PayloadsBeforeAccept,
    /// 6: an AcceptSync waits for its payloads.
    PayloadsBeforeSync,
    /// 6: a Promise waits for its payloads at a preparing leader.
    PayloadsBeforePromise,
    /// 6: a message that OmniPaxos would ignore does not wait.
    PassStale,
    /// 6: a Prepare overtakes waiting messages.
    PrepareOvertakes,
    /// 6: later messages from the same sender queue behind a waiting one.
    WaitInOrder,
    /// 6: a request for a removed payload is answered with a checkpoint.
    CheckpointForGone,
    /// 6: payloads of entries above the checkpoint are retained.
    KeepPayloads,
    /// 6: while preparing, no payload is dropped.
    PinWhilePreparing,
    /// 7: a message is sent only once the WAL is durable up to its cycle.
    DurableBeforeSend,
    /// 7: a leader decides, and announces, only what is durable in its own log.
    EagerBound,
    /// 7: only durable entries are delivered.
    DeliverDurable,
    /// 7: the durable length falls when a suffix is overwritten.
    DurableFalls,
    /// 8: one Promise per session and ballot.
    OnePromise,
    /// 9: the leader proposes only headers whose payload it has.
    ProposeOwn,
    /// 10: the amount of undecided data is capped.
    CapUndecided,
    /// 10: after OmniPaxos resynchronizes a follower, its messages are collected before the next proposal.
    TakeBetween,
    /// 11: a leader answers a PrepareReq above its ballot with a higher ballot.
    OutbidRequest,
    /// 11: a leader answers a NotAccepted above its ballot with a higher ballot.
    OutbidRefusal,
    /// 11: a rival is not pre-empted while a peer reports it as a working leader.
    OutbidOnlyFailed,
    /// 11: a leader stuck in the prepare phase contacts its peers again.
    AskAgain,
    /// 12: messages of old sessions are dropped.
    DropStale,
    /// 12: OmniPaxos is notified of a new session at both ends.
    Reconnected,
    /// 12: an idle leader sends its log position.
    Probe,
    /// 13: a replica whose WAL writes stall sends no heartbeats.
    SilentWhenStalled,
    /// 14: a replica that lost its disk waits for a barrier.
    Barrier,
    /// 14: a candidate that learns of a barrier ignores promises from the incarnation that it replaced.
    VoidPromise,
    /// 15: a configuration's instances continue from the preceding stop sign.
    ContinueInstances,
    /// Recovery: a read takes its value from an unexecuted write only if that is the last command on its key.
    PendingWriteIsLast,
    /// Recovery: a command that lacks nodes holds back the later commands on its keys.
    MissBlocksKeys,
    /// Recovery: the keys of a command that lacks nodes stay unsettled.
    MissLeavesUnsettled,
    /// Reads: leadership is confirmed after the read arrived.
    ConfirmLeadership,
    /// Reads: the index isn't below what the leader had accepted when it became leader.
    IndexFromStart,
    /// Reads: a confirmation does not count for later rounds that are in flight.
    ConfirmOwnRound,
    /// Reads: a follower's request confirms no other reads that wait at the leader.
    ConfirmOwnRequest,
    /// Reads: an answer serves only the reads that arrived before its request was sent.
    RequestAfterArrival,
    /// Reads: a request replaces a round only if the quorum is two.
    QuorumOfTwo,
    /// Reads: a request replaces a round only if it names the leader's current ballot.
    CurrentBallot,
    /// Scripts: the batch of a round is appended only at the instance for which it was drafted.
    GuardRounds,
    /// Scripts: it is appended only in the ballot in which it was drafted, and so after the batches that it has
    /// assumed.
    GuardPredecessors,
    /// Scripts: a round without a batch is answered only after a quorum has confirmed its leader.
    ConfirmReadOnlyRound,
    /// Scripts: it is answered only after the batches beneath it have been executed.
    AwaitBaseOfRound,
    /// Takeover: an up-to-date follower replaces a recovering leader.
    PreferUpToDate,
    /// Takeover: a follower replaces a leader that reaches fewer members.
    PreferConnected,
    /// Moves: a read sees a pending write only if the shard will execute it (C2).
    PendingWriteChecksSlots,
    /// Moves: the source freezes the slots before it copies their last changes (C4).
    FreezeBeforeLastCopy,
    /// Moves: it copies them only when the slots have no open delivery (C4).
    SettleDeliveries,
    /// Moves: the target is told to own the slots only after the source has released them (C1).
    ReleaseBeforeOwn,
    /// Moves: the source deletes the keys only once another shard owns them (C4).
    PurgeAfterOwn,
    /// Moves: the target is told to discard only by a source that has executed the end of the move (C3).
    DiscardAfterEnd,
    /// Moves: the target waits for the source's time (C4).
    ContinueTime,
    /// Moves: the target continues the source's revisions (C4).
    ContinueRevisions,
}

/// The set of enabled rules. By default, it has all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(any(test, feature = "testing")), derive(Default))]
pub struct Rules {
    /// Indexed by rule, so it grows with their list.
    #[cfg(any(test, feature = "testing"))]
    is_enabled: [bool; Rule::ALL.len()],
}

#[cfg(any(test, feature = "testing"))]
impl Default for Rules {
    fn default() -> Rules {
        Rules::without(&[])
    }
}

impl Rules {
    /// Enables every rule except `rules`.
    #[cfg(any(test, feature = "testing"))]
    pub fn without(rules: &[Rule]) -> Rules {
        Rules { is_enabled: std::array::from_fn(|index| !rules.contains(&Rule::ALL[index])) }
    }

    /// Returns whether a rule is enabled.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn hold(self, rule: Rule) -> bool {
        self.is_enabled[rule as usize]
    }

    /// Returns whether a rule is enabled.
    #[cfg(not(any(test, feature = "testing")))]
    pub(crate) fn hold(self, _: Rule) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::{Rule, Rules};

    #[test]
    fn each_rule_has_its_own_switch() {
        let disabled = |rules: Rules| Vec::from_iter(Rule::ALL.iter().copied().filter(|rule| !rules.hold(*rule)));
        assert!(disabled(Rules::default()).is_empty());
        assert_eq!(disabled(Rules::without(Rule::ALL)), Rule::ALL);
        for rule in Rule::ALL {
            assert_eq!(disabled(Rules::without(&[*rule])), [*rule]);
        }
    }
}
