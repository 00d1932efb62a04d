//! Authenticated peers that send invalid messages.

use super::cluster::Cluster;
use super::handoff::{busy, missed, report, slow};
use super::log_capture::Logged;
use crate::core::peers::message::handoff::{Handoff, VersionsWriter};
use crate::node::ReadyReads;
use crate::node::message::PeerMessage;
use crate::types::wire::WireVersion;
use skink_engine::engine::Version;
use skink_engine::key::ValueType;

#[test]
fn invalid_message_ends_session_and_logs_once() {
    let (logged, _guard) = Logged::start();
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    let said = |logged: &Logged| logged.count(&["ERROR", "invalid message from peer"]);
    for round in 0..5 {
        cluster.say(3, 1, |version| vec![version, 99, 1, 2, 3]);
        cluster.put(1 + round % 3, &format!("round/{round}"));
        cluster.run(3);
        assert_eq!(said(&logged), 1, "{:?}", logged.lines());
    }
    cluster.say(3, 1, |version| vec![version + 1, 1]);
    cluster.run(3);
    assert_eq!(said(&logged), 2, "it is another one: {:?}", logged.lines());
    assert_eq!(logged.count(&["peer=3", "unknown kind 99"]), 1, "{:?}", logged.lines());
    cluster.say(2, 1, |_| Vec::new());
    cluster.run(3);
    assert_eq!(logged.count(&["peer=2", "truncated"]), 1, "{:?}", logged.lines());
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn unsolicited_donor_data_is_rejected() {
    // Each case: the key that the donor claims was requested, the key it sends, and whether that is newer than its cut.
    for (asked, given, is_later) in
        [("busy/7", "forged", false), ("busy/7", "busy/7", true), ("forged", "forged", false)]
    {
        let (logged, _guard) = Logged::start();
        let mut cluster = missed(&busy(900));
        slow(&mut cluster);
        let touches = cluster.touches("busy/7");
        let told = cluster.ask(3, vec![touches]);
        cluster.until("the read is answered", |_| {
            told.lock().iter().any(|(passes, _)| *passes != ReadyReads::Some(Vec::new()))
        });
        let before = report(&mut cluster, 3);
        assert!(!before.is_done);
        let instance = before.instance;
        let revision = if is_later { instance.next() } else { instance }.revision(0);
        let mut versions = VersionsWriter::default();
        versions.add(&Version {
            key: given.into(),
            value_type: ValueType::String,
            value: b"forged",
            revision,
            expires_at_ms: 0,
        });
        let hashes = vec![cluster.node(3).core.cx.engine.store().hash(asked.as_bytes().into()).get()];
        let message = PeerMessage::Handoff(Handoff::Keys { instance, hashes, versions: versions.finish() });
        cluster.say(before.donor.get(), 3, |version| {
            let (head, body) = message.encode(WireVersion::NEWEST);
            [&[version], &head[1..], &body[..]].concat()
        });
        cluster.run(1);
        assert_eq!(logged.count(&["ERROR", "donor sent unexpected data"]), 1, "{:?}", logged.lines());
        let engine = &cluster.node(3).core.cx.engine;
        assert!(
            !engine
                .store()
                .read(given.as_bytes().into(), 0, |stored| stored.is_some_and(|it| it.value == b"forged"))
                .unwrap()
        );
        cluster.check_equal(&[1, 2, 3]);
    }
}
