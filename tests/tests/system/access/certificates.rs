//! `skink certs`, and client certificates on the client port.

use skink_tests::server::{Ended, run};
use skink_tests::{Certificates, Server, Watchdog, tools};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn certs(out: &Path, flags: &[&str]) -> Ended {
    run([&["certs", "--out", out.to_str().unwrap()], flags].concat())
}

/// Returns the contents of a directory's files, by name.
fn files(folder: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(folder).unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap())).collect()
}

#[test]
fn certs_creates_private_files_and_never_overwrites() {
    let _watchdog = Watchdog::minutes(5, "certs_creates_private_files_and_never_overwrites");
    let folder = tempfile::tempdir().unwrap();
    let (out, renewed) = (folder.path().join("a/tls"), folder.path().join("renewed"));
    assert_eq!(certs(&out, &[]).code, Some(0));
    let first = files(&out);
    assert_eq!(Vec::from_iter(first.keys()), ["ca.key", "ca.pem", "replica-1.pem", "replica-2.pem", "replica-3.pem"]);
    for name in ["", "ca.key", "replica-1.pem"] {
        assert_eq!(fs::metadata(out.join(name)).unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
    let again = certs(&out, &["--replica", "3,4"]);
    assert!(again.code == Some(1) && again.text.contains("replica-3.pem already exists"), "{again:?}");
    assert!(again.text.contains("name only the new ones"), "{again:?}");
    assert_eq!(files(&out), first);

    assert_eq!(certs(&out, &["--replica", "4,4", "--host", "a.example,*.b.example,[::1]"]).code, Some(0));
    let second = files(&out);
    assert!(second.len() == first.len() + 2 && first.iter().all(|(name, bytes)| second[name] == *bytes));

    assert_eq!(certs(&renewed, &["--ca", out.to_str().unwrap(), "--replica", "1"]).code, Some(0));
    let third = files(&renewed);
    assert_eq!(Vec::from_iter(third.keys()), ["ca.pem", "replica-1.pem"]);
    assert!(third["ca.pem"] == first["ca.pem"] && third["replica-1.pem"] != first["replica-1.pem"]);
}

#[test]
fn certs_refuses_invalid_names_and_unusable_ca() {
    let _watchdog = Watchdog::minutes(5, "certs_refuses_invalid_names_and_unusable_ca");
    let (ours, theirs) = (Certificates::create(), Certificates::create());
    let out = ours.folder().join("out");
    let assert_refused = |out: &Path, flags: &[&str], reason: &str| {
        let ended = certs(out, flags);
        assert!(ended.code != Some(0) && ended.text.contains(reason), "{reason}: {ended:?}");
    };
    assert_refused(&out, &["--host", "a.example:7379"], "without a port");
    assert_refused(&out, &["--host", "Replica.Skink.Invalid."], "reserved for replicas");
    assert_refused(&out, &["--host", "*.skink.invalid"], "reserved for replicas");
    assert_refused(&out, &["--client", "../alice"], "letters, digits");
    assert_refused(&out, &["--ca", "/nowhere"], "cannot read /nowhere/ca.pem");
    assert_refused(theirs.folder(), &["--ca", &ours.path(""), "--client", "bob"], "ca.pem already exists");
    fs::copy(theirs.path("ca.key"), ours.path("ca.key")).unwrap();
    assert_refused(&out, &["--ca", &ours.path("")], "do not belong together");
    // Without its key, a CA is not silently replaced.
    fs::remove_file(ours.path("ca.key")).unwrap();
    assert_refused(ours.folder(), &["--client", "bob"], "ca.key");
    assert!(!out.exists());
}

/// Starts a server that requires client certificates.
fn start(certificates: &Certificates) -> Server {
    Server::start(&["--tls-cert", &certificates.path("server.pem"), "--tls-client-ca", &certificates.path("ca.pem")])
}

#[test]
fn client_ca_admits_only_clients_with_its_certificates() {
    let _watchdog = Watchdog::minutes(5, "client_ca_admits_only_clients_with_its_certificates");
    let (ours, theirs) = (Certificates::create(), Certificates::create());
    let (server, ca) = (start(&ours), ours.path("ca.pem"));
    let said = |flags: &[&str]| run([&["shell", "--connect", server.address(), "-c", "INCR k"], flags].concat()).text;
    let alice = ["--tls-ca", &ca, "--tls-cert", &ours.path("client-alice.pem")];
    assert_eq!(said(&alice), "1\n");
    let refusals: [(&[&str], &str); 5] = [
        (&[], "requires TLS with a client certificate"),
        (&["--tls-ca", &ca], "needs a client certificate: pass it with --tls-cert"),
        (&["--tls-ca", &ca, "--tls-cert", &theirs.path("client-alice.pem")], "refused the client certificate"),
        (&["--tls-ca", &ca, "--tls-cert", &ours.path("server.pem")], "refused the client certificate"),
        (&["--tls-ca", &ca, "--tls-cert", &ca], "private key"),
    ];
    for (flags, reason) in refusals {
        let text = said(flags);
        assert!(text.contains(reason), "{reason}: {text}");
    }
    assert_eq!(said(&alice), "2\n");
}

#[test]
fn certificate_for_another_host_is_explained() {
    let _watchdog = Watchdog::minutes(5, "certificate_for_another_host_is_explained");
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(certs(folder.path(), &["--host", "elsewhere.example"]).code, Some(0));
    let path = |name| folder.path().join(name).display().to_string();
    let server = Server::start(&["--tls-cert", &path("server.pem")]);
    let ended = run(["shell", "--connect", server.address(), "--tls-ca", &path("ca.pem"), "-c", "PING"]);
    assert!(ended.code == Some(1) && ended.text.contains("`skink certs --host`"), "{ended:?}");
}

#[test]
#[ignore = "needs redis-cli"]
fn redis_cli_accepts_the_certificates() {
    let _watchdog = Watchdog::minutes(5, "redis_cli_accepts_the_certificates");
    let certificates = Certificates::create();
    let (server, ca, alice) =
        (start(&certificates), certificates.path("ca.pem"), certificates.path("client-alice.pem"));
    let flags = ["-p", server.port(), "--tls", "--cacert", &ca, "--cert", &alice, "--key", &alice, "PING"];
    assert_eq!(tools::run("redis-cli", &flags, "").trim(), "PONG");
}
