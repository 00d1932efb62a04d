//! `--connect` with lists and URLs. Unrelated servers stand in for replicas, which shows where each request went.

use super::{done, said, start};
use skink_tests::wire::request;
use skink_tests::{Server, Watchdog, binary};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

/// Starts a server that greets one client, answers its first request with `answer`, and closes the connection.
fn failing_server(answer: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        client.read_exact(&mut request(&[b"HELLO", b"3"])).unwrap();
        client.write_all(b"%0\r\n").unwrap();
        assert!(client.read(&mut [0; 1024]).unwrap() > 0);
        client.write_all(answer.as_bytes()).unwrap();
    });
    address
}

#[test]
fn only_harmless_requests_are_resent() {
    let _watchdog = Watchdog::minutes(5, "only_harmless_requests_are_resent");
    let server = Server::start(&[]);
    let after =
        |answer, text| said(&["--connect", &format!("{},{}", failing_server(answer), server.address()), "-c", text]);
    for (answer, text) in [("", "INCR n"), ("", "INCREMENT 'n';"), ("-UNCERTAIN timeout\r\n", "INCR n")] {
        let said = after(answer, text);
        assert!(said.code == Some(1) && !said.err.contains("connected to"), "{text}: {}", said.err);
    }
    for (answer, text) in [("-CLUSTERDOWN no quorum\r\n", "INCR n"), ("", "GET n"), ("", "COUNT;")] {
        let said = after(answer, text);
        assert!(said.code == Some(0) && said.out.contains('1'), "{text}: {} {}", said.out, said.err);
        assert!(said.err.contains(&format!("connected to {}", server.address())), "{}", said.err);
    }
}

#[test]
fn idle_shell_fails_over_unless_transaction_is_open() {
    let _watchdog = Watchdog::minutes(5, "idle_shell_fails_over_unless_transaction_is_open");
    let spare = Server::start(&[]);
    for (first, code, message) in
        [("MULTI", 1, "was lost"), ("WATCH n", 1, "was lost"), ("SET a 1", 0, "is unavailable; connected to")]
    {
        let mut server = Server::start(&[]);
        let mut shell = start(&["--connect", &format!("{},{}", server.address(), spare.address())]);
        let (mut stdin, mut out) = (shell.stdin.take().unwrap(), BufReader::new(shell.stdout.take().unwrap()));
        writeln!(stdin, "{first}").unwrap();
        out.read_line(&mut String::new()).unwrap();
        server.kill9();
        writeln!(stdin, "INCR n").unwrap();
        drop(stdin);
        let output = shell.wait_with_output().unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(code) && err.contains(message), "{first}: {err}");
    }
    assert_eq!(spare.wire().say("GET n"), "$1\\r\\n1\\r\\n");
}

#[test]
fn urls_work_in_every_subcommand_and_keep_their_password() {
    let _watchdog = Watchdog::minutes(5, "urls_work_in_every_subcommand_and_keep_their_password");
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, text)
            .and_then(|()| std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)))
            .unwrap();
        path.to_str().unwrap().to_string()
    };
    let [made, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["localhost".to_string()]).unwrap());
    let both = file("both", &(made.cert.pem() + &made.signing_key.serialize_pem()));
    let server = Server::start(&["--password-file", &file("passwords", "hunter2 @,/ hunter2"), "--tls-cert", &both]);
    let run = |roots: &str, line: &str| {
        let mut command = Command::new(binary::skink());
        let output = command.args(line.split(' ')).env("SSL_CERT_FILE", file("roots", roots)).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!text.contains("hunter2"), "{line}: {text}");
        (output.status.code().unwrap(), text)
    };
    let url = format!("rediss://default:hunter2%20%40,%2F%20hunter2@localhost:1,localhost:{}/0", server.port());
    for command in ["shell -c PING", "status", "export", &format!("import {}", file("keys", "key,value\nk,v\n"))] {
        let (code, text) = run(&made.cert.pem(), &format!("{command} --connect {url}"));
        assert_eq!(code, 0, "{command}: {text}");
    }
    let plain = format!("redis://:hunter2%20%40,%2F%20hunter2@{}", server.address());
    assert_eq!(done(&["--connect", &plain, "-c", "GET k"]), "v\n");
    for (line, expected_code, expected) in [
        (format!("replica remove 2 --connect {url}"), 1, "TLS handshake with localhost"),
        (format!("shell --connect {plain} --user nobody"), 1, "WRONGPASS"),
        (format!("shell --connect {plain}/16"), 2, "from 0 to 15"),
        (format!("status --connect {plain}/3"), 1, "remove /3"),
        (format!("replica remove 2 --connect {plain}/3"), 1, "remove /3"),
        (format!("backup --to {}/backups --from {plain}/3", folder.path().display()), 1, "remove /3"),
        (format!("shell {plain}"), 2, "unexpected argument"),
        ("shell --connect redis://default:hunter2".into(), 2, "port"),
    ] {
        let (code, text) = run(&other.cert.pem(), &line);
        assert!(code == expected_code && text.contains(expected), "{line}: {text}");
    }
}

#[test]
fn failover_continues_in_the_selected_database() {
    let _watchdog = Watchdog::minutes(5, "failover_continues_in_the_selected_database");
    let (mut server, spare) = (Server::start(&[]), Server::start(&[]));
    let url = format!("redis://{},{}/3", server.address(), spare.address());
    let cases = [
        ("", 3),
        (".use 0", 0),
        ("select 4", 4),
        (".use 5\nRESET", 3),
        ("MULTI\nSELECT 6\nSELECT 7\nEXEC", 7),
        ("MULTI\nSELECT 8\nDISCARD\nMULTI\nEXEC", 3),
    ];
    let shells = cases.map(|(lines, _)| {
        let mut shell = start(&["--connect", &url]);
        writeln!(shell.stdin.as_mut().unwrap(), "{lines}\nECHO ready").unwrap();
        assert!(BufReader::new(shell.stdout.as_mut().unwrap()).lines().any(|line| line.unwrap() == "ready"), "{lines}");
        shell
    });
    server.kill9();
    let mut wire = spare.wire();
    for (mut shell, (lines, database)) in shells.into_iter().zip(cases) {
        writeln!(shell.stdin.take().unwrap(), "CREATE 'k' = 1;").unwrap();
        assert!(shell.wait().unwrap().success(), "{lines}");
        wire.say(&format!("SELECT {database}"));
        assert_eq!(wire.say("DEL k"), ":1\\r\\n", "{lines}");
    }
}

#[test]
fn refused_database_fails_the_connection() {
    let _watchdog = Watchdog::minutes(5, "refused_database_fails_the_connection");
    let said = said(&["--connect", &format!("redis://{}/3", failing_server("-NOPERM no\r\n")), "-c", "FLUSHDB"]);
    assert!(said.code == Some(1) && said.err.contains("cannot select database 3: NOPERM"), "{}", said.err);
}
