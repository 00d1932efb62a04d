//! Tests of mutual TLS: who is accepted, what both ends report, and renewal.

use super::certificates::{Authority, Identity, source};
use super::cluster::{Member, address, agreement, open_all, options, pair_with, plaintext, replica, until};
use super::refusals::until_refused;
use crate::transport::fuzzing::{conversation, frame};
use crate::transport::{PeerTls, REPLICA_NAME, TransportEvent, TransportOptions, cryptography};
use crate::types::wire::WireVersions;
use parking_lot::Mutex;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, IsCa};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

/// Returns certificates that are not those of our replicas, each with a part of the reason.
fn impostors() -> Vec<(Identity, &'static str)> {
    let ours = Authority::ours();
    vec![
        (Authority::new("theirs").issue(REPLICA_NAME, |_| {}), "is not signed by a trusted CA"),
        (Authority::new("ours").issue(REPLICA_NAME, |_| {}), "is not signed by a trusted CA"),
        (ours.issue("alice", |it| it.extended_key_usages = vec![ClientAuth]), "is not a replica's"),
        (ours.issue("skink-1.example", |it| it.extended_key_usages = vec![ServerAuth]), "is not a replica's"),
        (ours.issue(REPLICA_NAME, |it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)), "is invalid (CaUsedAs"),
        (ours.issue("localhost", |_| {}), "is not a replica's"),
        (ours.issue(REPLICA_NAME, |it| it.not_after = rcgen::date_time_ymd(2001, 1, 1)), "has expired"),
        (ours.issue(REPLICA_NAME, |it| it.not_before = rcgen::date_time_ymd(4001, 1, 1)), "is not valid yet"),
    ]
}

/// Runs `connection` against `member`, sending `message` as soon as TLS allows, until `is_over` holds.
fn converse(
    member: &mut Member,
    mut socket: TcpStream,
    mut connection: Connection,
    message: &[u8],
    is_over: impl Fn(&Member) -> bool,
) {
    socket.set_nonblocking(true).unwrap();
    connection.writer().write_all(&frame(message)).unwrap();
    until(&mut [member], |members| {
        // This fails while there is no data, and after a refusal.
        let _ = connection.complete_io(&mut socket);
        is_over(members[0])
    });
}

/// Dials a new replica with `identity` and a valid hello, and waits for a warning that contains `reason`.
fn dial_as(identity: Option<Identity>, reason: &str) {
    let mut one = Member::new(options(1));
    let builder = ClientConfig::builder_with_provider(cryptography()).with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(Authority::ours().roots());
    let config = match identity {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).unwrap(),
        None => builder.with_no_client_auth(),
    };
    let connection = ClientConnection::new(Arc::new(config), REPLICA_NAME.try_into().unwrap()).unwrap();
    let (socket, [hello, _]) = (TcpStream::connect(address(&one)).unwrap(), conversation(WireVersions::OWN));
    converse(&mut one, socket, connection.into(), &hello, |one| !one.warnings().is_empty());
    assert!(one.has_warning(&[reason]), "{reason}: {:?}", one.warnings());
}

#[test]
fn acceptor_reads_hello_only_from_replicas() {
    dial_as(Some(Authority::ours().issue(REPLICA_NAME, |_| {})), "replica 2 at 127.0.0.1 was refused");
    dial_as(None, "a connection from 127.0.0.1: it has no certificate");
    for (identity, reason) in impostors() {
        dial_as(Some(identity), &format!("a connection from 127.0.0.1: its certificate {reason}"));
    }
}

#[test]
fn dialer_reads_answer_only_from_replicas() {
    let genuine = (Authority::ours().issue(REPLICA_NAME, |_| {}), "it refused: the answer was read");
    for ((chain, key), reason) in impostors().into_iter().chain([genuine]) {
        let (mut two, listener) = (Member::new(options(2)), TcpListener::bind("127.0.0.1:0").unwrap());
        two.transport.set_peers([(replica(1), listener.local_addr().unwrap().to_string())].into());
        two.transport.open_sessions(agreement(), 1);
        two.poll();
        let builder = ServerConfig::builder_with_provider(cryptography()).with_safe_default_protocol_versions();
        let config = builder.unwrap().with_no_client_auth().with_single_cert(chain, key).unwrap();
        let connection = ServerConnection::new(Arc::new(config)).unwrap();
        let (socket, answer) = (listener.accept().unwrap().0, b"\0the answer was read");
        converse(&mut two, socket, connection.into(), answer, |two| !two.warnings().is_empty());
        assert!(two.has_warning(&["no session with replica 1", reason]), "{reason}: {:?}", two.warnings());
    }
}

#[test]
fn own_certificate_is_checked_when_loaded() {
    let ours = Authority::ours();
    let one_way = [ClientAuth, ServerAuth]
        .map(|usage| (ours.issue(REPLICA_NAME, |it| it.extended_key_usages = vec![usage]), "is not a replica's"));
    for (identity, reason) in impostors().into_iter().chain(one_way) {
        let error = ours.trusted_by(identity).unwrap_err().to_string();
        assert!(error.contains(reason), "{reason}: {error}");
    }
    let [(chain, _), (_, other_key)] = [(); 2].map(|()| ours.issue(REPLICA_NAME, |_| {}));
    assert!(ours.trusted_by((chain, other_key)).is_err());
}

#[test]
fn certificate_of_intermediate_ca_is_accepted() {
    let issued = |number| {
        let identity = Authority::ours().intermediate().issue(REPLICA_NAME, |_| {});
        TransportOptions { tls: source(Authority::ours().trusted_by(identity).unwrap()), ..plaintext(number) }
    };
    pair_with(issued(1), issued(2));
}

#[test]
fn tls_mismatch_is_explained_at_both_ends() {
    let with = ["it does not use TLS, but this replica does: give every replica --peer-cert"];
    let without = ["it uses TLS, but this replica does not: give every replica --peer-cert"];
    for (first, second, at_one, at_two) in
        [(options(1), plaintext(2), with, without), (plaintext(1), options(2), without, with)]
    {
        let (mut one, mut two) = (Member::new(first), Member::new(second));
        open_all(&mut [&mut one, &mut two], &[1, 2]);
        until_refused(&mut one, &mut two, &at_one, &at_two);
        two.transport.discover(replica(1));
        until(&mut [&mut one, &mut two], |members| members[1].has_warning(&["cannot query", at_two[0]]));
        assert!(!two.has(|event| matches!(event, TransportEvent::Discovered { .. })));
    }
}

#[test]
fn wrong_ca_is_explained_at_both_ends_until_certificate_is_replaced() {
    let theirs = Authority::new("theirs");
    let current = Arc::new(Mutex::new(theirs.replica()));
    let second = TransportOptions { tls: Some(current.clone()), ..plaintext(2) };
    let (mut one, mut two) = (Member::new(options(1)), Member::new(second));
    open_all(&mut [&mut one, &mut two], &[1, 2]);
    let refuses = ["its certificate is not signed by a trusted CA", "--peer-ca"];
    let is_refused = ["it refused this replica's certificate, which is not signed by a trusted CA"];
    until_refused(&mut one, &mut two, &is_refused, &refuses);

    // The dialer now trusts both CAs, so it is the acceptor that refuses.
    let ((chain, key), mut roots) = (theirs.issue(REPLICA_NAME, |_| {}), theirs.roots());
    roots.roots.extend(Authority::ours().roots().roots);
    *current.lock() = PeerTls::new(chain, key, roots).unwrap();
    until_refused(&mut one, &mut two, &refuses, &is_refused);

    *current.lock() = Authority::ours().replica();
    until(&mut [&mut one, &mut two], |members| members[0].session(2).is_some() && members[1].session(1).is_some());
}
