//! TLS with the shell, with long pipelines, and with incomplete handshakes.

use super::{PASSWORD, all_are_gone, secret};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, date_time_ymd};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use skink_tests::wire::request;
use skink_tests::{Server, Watchdog, binary};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use tempfile::TempDir;

/// Generates a certificate for `localhost`, and its key.
pub fn certificate() -> (String, String) {
    let made = rcgen::generate_simple_self_signed(["localhost".to_string()]).unwrap();
    (made.cert.pem(), made.signing_key.serialize_pem())
}

/// Starts a server with a certificate and a password, whose files are in the returned directory.
fn start() -> (Server, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let (certificate, key) = certificate();
    let file = |name: &str, text: &str| secret(folder.path(), name, text).to_str().unwrap().to_string();
    let (passwords, both) = (file("passwords", PASSWORD), file("certificate", &format!("{certificate}{key}")));
    (Server::start(&["--password-file", &passwords, "--tls-cert", &both]), folder)
}

fn shell(server: &Server, access: &[(&str, PathBuf)], text: &str) -> Output {
    let mut command = Command::new(binary::skink());
    command.args(["shell", "--connect", &server.address().replace("127.0.0.1", "localhost"), "-c", text]);
    for (flag, path) in access {
        command.arg(flag).arg(path);
    }
    command.output().unwrap()
}

#[test]
fn export_and_import_verify_server_and_authenticate() {
    let _watchdog = Watchdog::minutes(5, "export_and_import_verify_server_and_authenticate");
    let (server, folder) = start();
    let run = |line: &str| {
        let mut command = Command::new(binary::skink());
        command.args(line.split(' ')).args(["--connect", &server.address().replace("127.0.0.1", "localhost")]);
        String::from_utf8(command.current_dir(folder.path()).output().unwrap().stderr).unwrap()
    };
    std::fs::write(folder.path().join("keys.csv"), "key,value\nk,v\n").unwrap();
    for name in ["import", "export"] {
        assert!(run(&format!("{name} keys.csv --tls-ca certificate")).contains("needs a password"));
        let summary = run(&format!("{name} keys.csv --tls-ca certificate --password-file passwords"));
        assert_eq!(summary, format!("{name}ed 1 key\n"));
    }
}

#[test]
fn shell_verifies_server_and_authenticates() {
    let _watchdog = Watchdog::minutes(5, "shell_verifies_server_and_authenticates");
    let (server, folder) = start();
    let file = |name: &str| folder.path().join(name);
    let password = || ("--password-file", file("passwords"));
    let said = |access: &[(&str, PathBuf)]| {
        let output = shell(&server, access, "INCR k");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    assert_eq!(said(&[password(), ("--tls-ca", file("certificate"))]), "1\n");
    // Local clients may also connect without TLS.
    assert_eq!(said(&[password()]), "2\n");
    assert!(said(&[("--tls-ca", file("certificate"))]).contains("needs a password: pass it with"));
    let before = secret(folder.path(), "before", &std::fs::read_to_string(file("certificate")).unwrap());
    let (certificate, key) = certificate();
    let other = secret(folder.path(), "other", &certificate);
    assert!(said(&[password(), ("--tls-ca", other.clone())]).contains("--tls-ca must name the server's certificate"));
    // The certificate is renewed.
    secret(folder.path(), "certificate", &format!("{certificate}{key}"));
    assert_eq!(said(&[password(), ("--tls-ca", other)]), "3\n");
    assert!(said(&[password(), ("--tls-ca", before)]).contains("--tls-ca must name the server's certificate"));
}

#[test]
fn listed_certificate_is_checked_for_dates_and_name() {
    let _watchdog = Watchdog::minutes(5, "listed_certificate_is_checked_for_dates_and_name");
    let (server, folder) = start();
    let (valid, other_name) = ((2000, 4000), "connect with a name that the certificate has");
    // The alternative names, the common name, the years of validity, and what the shell says.
    let cases: [(&[&str], _, _, _); 7] = [
        (&["localhost"], "elsewhere.example", valid, "PONG"),
        (&["localhost"], "localhost", (2000, 2001), "renew the server's certificate"),
        (&["localhost"], "localhost", (3999, 4000), "check the clocks"),
        (&["elsewhere.example"], "localhost", valid, other_name),
        (&[], "LocalHost", valid, "PONG"),
        (&[], "localhost", (2000, 2001), "renew the server's certificate"),
        (&[], "elsewhere.example", valid, other_name),
    ];
    // `openssl req -x509` marks its certificates as CAs.
    for is_ca in [IsCa::NoCa, IsCa::Ca(BasicConstraints::Unconstrained)] {
        for (names, common_name, (from, until), expected) in cases {
            let mut parameters = CertificateParams::new(Vec::from_iter(names.iter().map(ToString::to_string))).unwrap();
            parameters.distinguished_name.push(DnType::CommonName, common_name);
            (parameters.not_before, parameters.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(until, 1, 1));
            parameters.is_ca = is_ca;
            let key = KeyPair::generate().unwrap();
            let pem = parameters.self_signed(&key).unwrap().pem() + &key.serialize_pem();
            let listed = secret(folder.path(), "certificate", &pem);
            let access = [("--password-file", folder.path().join("passwords")), ("--tls-ca", listed)];
            let output = shell(&server, &access, "PING");
            let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(said.contains(expected), "{names:?}, CN={common_name}, {from} to {until}, {is_ca:?}: {said}");
        }
    }
}

fn connect(server: &Server, folder: &Path) -> StreamOwned<ClientConnection, TcpStream> {
    use rustls::pki_types::{CertificateDer, pem::PemObject};
    let mut trusted = RootCertStore::empty();
    trusted.add(CertificateDer::from_pem_file(folder.join("certificate")).unwrap()).unwrap();
    #[expect(deprecated, reason = "uses the same provider as the server")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = Arc::new(builder.with_root_certificates(trusted).with_no_client_auth());
    let connection = ClientConnection::new(config, ServerName::try_from("localhost").unwrap()).unwrap();
    StreamOwned::new(connection, TcpStream::connect(server.address()).unwrap())
}

#[test]
fn long_pipelines_survive_tls() {
    let _watchdog = Watchdog::minutes(5, "long_pipelines_survive_tls");
    let (server, folder) = start();
    let value = vec![b'v'; 20_000];
    let mut stream = connect(&server, folder.path());
    let key = [b'k'; 4000];
    let get = request(&[b"GET", &key]);
    let hello = [request(&[b"AUTH", PASSWORD.as_bytes()]), request(&[b"SET", &key, &value])].concat();
    // The replies exceed the output budget, and the remaining requests exceed the socket buffers.
    let count = 15_000;
    stream.write_all(&hello).unwrap();
    stream.write_all(&get.repeat(count)).unwrap();
    stream.write_all(&request(&[b"QUIT"])).unwrap();
    stream.flush().unwrap();
    let mut replies = Vec::new();
    // Reading to the end succeeds only if the server sends close_notify.
    stream.read_to_end(&mut replies).unwrap();
    let reply = [b"$20000\r\n".as_slice(), &value, b"\r\n"].concat();
    assert_eq!(replies.len(), 10 + count * reply.len() + 5);
    assert!(replies[10..replies.len() - 5].chunks(reply.len()).all(|found| found == reply));
    all_are_gone(&server);
}

#[test]
fn shutdown_delivers_every_reply_over_tls() {
    let _watchdog = Watchdog::minutes(5, "shutdown_delivers_every_reply_over_tls");
    let (mut server, folder) = start();
    let stream = connect(&server, folder.path());
    crate::shutdown::assert_late_reader_gets_every_reply(&mut server, stream, &[b"AUTH", PASSWORD.as_bytes()]);
}

#[test]
fn incomplete_handshakes_do_not_block_clients() {
    let _watchdog = Watchdog::minutes(5, "incomplete_handshakes_do_not_block_clients");
    let (server, folder) = start();
    let begin = |bytes: &[u8]| {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        stream.write_all(bytes).unwrap();
        stream
    };
    let silent: Vec<TcpStream> = (0..50).map(|_| begin(&[0x16])).collect();
    for garbage in [&[0x16; 70_000][..], b"\x16\x03\x01\xff\xff", b"\x16\x03\x01\x00\x05hello"] {
        // The server may send an alert or close while the garbage is still in flight.
        let _ = begin(garbage).read_to_end(&mut Vec::new());
    }
    drop(begin(b""));
    let mut stream = connect(&server, folder.path());
    stream.write_all(&request(&[b"AUTH", PASSWORD.as_bytes()])).unwrap();
    let mut reply = [0; 5];
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"+OK\r\n");
    drop((silent, stream));
    all_are_gone(&server);
}

#[test]
#[ignore = "slow: takes several seconds"]
fn unauthenticated_connections_time_out() {
    let _watchdog = Watchdog::minutes(2, "unauthenticated_connections_time_out");
    let (server, _folder) = start();
    let (mut silent, mut resetting) = (server.wire(), server.wire());
    resetting.exchange("RESET", "+RESET");
    while resetting.try_send(&request(&[b"RESET"])).and_then(|()| resetting.try_reply()).is_ok() {
        std::thread::sleep(std::time::Duration::from_millis(500));
    }
    assert_eq!(silent.rest(), b"");
}
