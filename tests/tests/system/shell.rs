//! `skink shell` with input from `-c` or a pipe, and with a private server or a remote one.

#[cfg(feature = "second-tier")]
mod collections;
#[cfg(feature = "second-tier")]
mod connect;
#[cfg(feature = "second-tier")]
mod hung;
#[cfg(feature = "second-tier")]
mod input;
#[cfg(feature = "second-tier")]
mod output;
#[cfg(feature = "second-tier")]
mod queues;
#[cfg(feature = "second-tier")]
mod ranges;
#[cfg(feature = "second-tier")]
mod repairs;
#[cfg(feature = "second-tier")]
mod scans;
#[cfg(feature = "second-tier")]
mod sql;
#[cfg(feature = "second-tier")]
mod sql_oracle;
#[cfg(feature = "second-tier")]
mod sql_rule;
#[cfg(feature = "second-tier")]
mod surveys;
#[cfg(feature = "second-tier")]
mod terminal;

use skink_tests::server::verify;
use skink_tests::{Server, Watchdog, Wire, binary};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, ChildStdin, Command, Stdio};

/// A length above the shell's limit for an unterminated statement.
const ENDLESS: usize = 256 << 20;

/// The exit code and output of a shell run.
struct Said {
    code: Option<i32>,
    out: String,
    err: String,
}

fn start(arguments: &[&str]) -> Child {
    let mut command = Command::new(binary::skink());
    command.arg("shell").args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.env_remove("RUST_LOG").spawn().unwrap()
}

/// Runs the shell with input written by `feed`, which must tolerate a closed pipe.
fn fed(arguments: &[&str], feed: impl FnOnce(ChildStdin) + Send) -> Said {
    let mut child = start(arguments);
    let stdin = child.stdin.take().unwrap();
    let output = std::thread::scope(|scope| {
        scope.spawn(move || feed(stdin));
        child.wait_with_output().unwrap()
    });
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Said { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
}

fn piped(arguments: &[&str], input: &str) -> Said {
    fed(arguments, |mut stdin| drop(stdin.write_all(input.as_bytes())))
}

fn said(arguments: &[&str]) -> Said {
    piped(arguments, "")
}

/// Runs the shell, checks that it succeeds, and returns its output.
fn done(arguments: &[&str]) -> String {
    let Said { code, out, err } = said(arguments);
    assert_eq!((code, err.as_str()), (Some(0), ""), "{arguments:?}: {out}");
    out
}

/// Sends commands of space-separated words.
#[cfg(feature = "second-tier")]
fn write(server: &Server, commands: impl IntoIterator<Item = impl ToString>) {
    let (commands, mut wire) = (Vec::from_iter(commands.into_iter().map(|it| it.to_string())), server.wire());
    wire.send(&skink_tests::wire::pipeline(&Vec::from_iter(commands.iter().map(String::as_str))));
    for command in commands {
        let reply = wire.words();
        assert!(!reply.starts_with('-'), "{command}: {reply}");
    }
}

#[test]
fn private_server_persists_writes() {
    let _watchdog = Watchdog::minutes(5, "private_server_persists_writes");
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let own = ["--data", data.to_str().unwrap()];
    let with = |text: &str| done(&[own[0], own[1], "-c", text]);
    for exists in [false, true] {
        let refused = said(&[own[0], own[1], "-c", "COUNT"]);
        assert!(refused.code == Some(1) && refused.err.contains("pass --create"), "{}", refused.err);
        assert_eq!(std::fs::read_dir(&data).ok().map(Iterator::count), exists.then_some(0));
        std::fs::create_dir_all(&data).unwrap();
    }
    done(&[own[0], own[1], "--create"]);
    let table = with("CREATE 'a' = '1'; READ 'a'");
    let row = table.lines().find(|line| line.contains(" a ")).unwrap_or_else(|| panic!("{table}"));
    let cells: Vec<&str> = row.split(['│', '┆']).map(str::trim).collect();
    assert_eq!((cells[1], cells[2], cells[4]), ("a", "1", "never"), "{table}");
    assert!(table.ends_with("(1 row)\n"), "{table}");
    // The private server shut down gracefully and kept every write.
    assert!(verify(&data).is_clean);
    assert_eq!(with("GET a"), "1\n");
    assert_eq!(with("INCR a\nGET a; GET b"), "2\n2\n\n");
    let list = with(".mode list\nREAD 'a', 'b'; COUNT");
    let lines: Vec<&str> = list.lines().collect();
    assert_eq!(lines[0], "key|value|revision|expires in");
    assert!(lines[1].starts_with("a|2|") && lines[1].ends_with("|never"), "{list}");
    assert_eq!(lines[lines.len() - 2..], ["count", "1"], "{list}");
    assert!(verify(&data).is_clean);
}

#[test]
fn script_stops_at_first_error() {
    let _watchdog = Watchdog::minutes(5, "script_stops_at_first_error");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    let connected = |text: &str| said(&["--connect", server.address(), "-c", text]);
    let begin = connected("CREATE 'a' = '1'; UPSERT 'text' = 'x'");
    assert_eq!((begin.code, begin.err.as_str()), (Some(0), ""), "{}", begin.out);
    let cases = [
        ("CREATE 'a' = '2'", "KEYEXISTS "),
        ("READ a", "LINE 1: READ a"),
        ("INCREMENT 'text'", "not an integer"),
        ("UPDATE 'a' = '2' IF VALUE = '7'", "CONDITIONFAILED "),
        ("BEGIN; UPDATE 'a' = '2'; UPDATE 'none' = '1'; COMMIT", "rolled back"),
        ("NONSENSE 1\n", "unknown command"),
        ("GET\n", "wrong number of arguments"),
        ("GET 'a\n", "unbalanced quotes"),
        (".nonsense\n", "unknown command .nonsense"),
    ];
    for (number, (text, error)) in cases.into_iter().enumerate() {
        let all = format!("CREATE 'before{number}' = '1'; {text}; CREATE 'after' = '1'");
        let said = connected(&all);
        assert_eq!(said.code, Some(1), "{all}: {} {}", said.out, said.err);
        assert!(said.err.contains(error), "{all}: {}", said.err);
        assert_eq!(wire.say(&format!("GET before{number}")), "$1\\r\\n1\\r\\n");
        assert_eq!(wire.say("GET after"), "$-1\\r\\n", "{all}");
    }
    assert_eq!(wire.say("GET a"), "$1\\r\\n1\\r\\n");
    // Piped input also stops at the first error.
    let said = piped(&["--connect", server.address()], "SET x 1\nINCR text\nSET after 1\n");
    assert_eq!((said.code, said.out.as_str()), (Some(1), "OK\n"), "{}", said.err);
    assert!(said.err.contains("not an integer") && wire.say("GET after") == "$-1\\r\\n", "{}", said.err);
}

#[test]
fn failed_or_unfinished_transaction_fails_script() {
    let _watchdog = Watchdog::minutes(5, "failed_or_unfinished_transaction_fails_script");
    let server = Server::start(&[]);
    for (script, why) in [
        ("SET t x\nMULTI\nINCR t\nEXEC\nSET after 1\n", "command 1 of the transaction"),
        ("WATCH t\nSET t y\nMULTI\nSET after 1\nEXEC\nSET after 1\n", "a watched key changed"),
        ("MULTI\nSET after 1\n", "MULTI without EXEC"),
        ("DEL other;GET t\nSET after 1\n", "put a space after a ;"),
        ("DEL other -- and not t\nSET after 1\n", "before a comment"),
    ] {
        let Said { code, err, .. } = piped(&["--connect", server.address()], script);
        assert!(code == Some(1) && err.contains(why), "{script}: {code:?} {err}");
        assert_eq!(server.wire().say("EXISTS after t"), ":1\\r\\n", "{script}");
    }
    done(&["--connect", server.address(), "-c", "MULTI; SET after 1; EXEC; -- all of it"]);
}

#[test]
fn private_server_is_closed_to_other_users() {
    let _watchdog = Watchdog::minutes(5, "private_server_is_closed_to_other_users");
    let folder = tempfile::tempdir().unwrap();
    let (data, backup) = (folder.path().join("data"), folder.path().join("data-backups/today"));
    let mut shell = start(&["--create", "--data", data.to_str().unwrap()]);
    let mut stdin = shell.stdin.take().unwrap();
    writeln!(stdin, "RESET\nBACKUP TO '{}';\nINFO server", backup.display()).unwrap();
    let mut lines = BufReader::new(shell.stdout.take().unwrap()).lines().map(Result::unwrap);
    let port = lines.find_map(|line| Some(line.strip_prefix("tcp_port:")?.trim().to_string())).unwrap();
    assert!(Wire::connect(&format!("127.0.0.1:{port}")).say("GET k").starts_with("-NOAUTH"));
    for made in [data, backup] {
        assert_eq!(std::fs::metadata(made).unwrap().permissions().mode() & 0o007, 0);
    }
    drop(stdin);
    lines.for_each(drop);
    assert!(shell.wait().unwrap().success());
}

#[test]
fn runs_piped_script() {
    let _watchdog = Watchdog::minutes(5, "runs_piped_script");
    let server = Server::start(&[]);
    let script = "\
-- Accounts; with a semicolon.
.mode list
BEGIN;
  CREATE 'account:1' = '90';   -- COMMIT;
  CREATE 'account:2' = 'it''s; 110';
COMMIT;

SET plain \"two words\"; GET plain
COUNT WHERE KEY LIKE 'account:%';
.mode json
READ
  'account:2';
MGET account:1 none plain
DELETE 'account:1'";
    let said = piped(&["--connect", server.address()], script);
    assert_eq!((said.code, said.err.as_str()), (Some(0), ""), "{}", said.out);
    let rest: Vec<&str> = said.out.lines().skip_while(|line| *line != "two words").collect();
    assert_eq!(rest[..3], ["two words", "count", "2"], "{}", said.out);
    assert!(rest[3].starts_with(r#"[{"key":"account:2","value":"it's; 110","revision":"#), "{}", said.out);
    assert_eq!(rest[4..], [r#"["90",null,"two words"]"#, r#"[{"deleted":1}]"#], "{}", said.out);
    // Input after a quit command is not run.
    let said = piped(&["--connect", server.address()], "GET plain\n.quit\nSET plain x\n");
    assert_eq!((said.code, said.out.as_str()), (Some(0), "two words\n"), "{}", said.err);
    let said = piped(&["--connect", server.address()], "EXIT\nSET plain x\n");
    assert_eq!((said.code, said.out.as_str()), (Some(0), ""), "{}", said.err);
    assert_eq!(server.wire().say("GET plain"), "$9\\r\\ntwo words\\r\\n");
    let said = piped(&["--connect", server.address()], "");
    assert_eq!((said.code, said.out.as_str(), said.err.as_str()), (Some(0), "", ""));
}

#[test]
fn explains_connection_and_startup_failures() {
    let _watchdog = Watchdog::minutes(5, "explains_connection_and_startup_failures");
    let mut server = Server::start(&[]);
    let data = server.data().to_str().unwrap().to_string();
    let said_of = |arguments: &[&str], expected: &str| {
        let said = said(&[arguments, &["-c", "SET k v"]].concat());
        assert_eq!((said.code, said.out.as_str()), (Some(1), ""), "{}", said.err);
        assert!(said.err.contains(expected), "{}", said.err);
    };
    // Only one process can use the directory, and the running server is unaffected.
    said_of(&["--data", &data], "is in use by another skink process; stop that one first, or connect to it");
    assert_eq!(server.wire().say("GET k"), "$-1\\r\\n");
    server.stop();
    assert_eq!(done(&["--data", &data, "-c", "SET k v"]), "OK\n");
    let nowhere = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    said_of(&["--connect", &nowhere], &format!("no server is listening on {nowhere}; start one with: skink serve"));
    said_of(&["--connect", "nowhere.invalid:1"], "cannot resolve nowhere.invalid:1");
    assert_eq!(said(&["--data", &data, "--connect", &nowhere]).code, Some(2));
}

#[test]
#[ignore = "slow: takes several seconds"]
fn unterminated_and_oversized_statements_are_errors() {
    let _watchdog = Watchdog::minutes(5, "unterminated_and_oversized_statements_are_errors");
    let server = Server::start(&[]);
    for start in ["CREATE 'a' = '", "SET a ", "BEGIN; CREATE 'b' = '1';"] {
        let mut written = 0;
        let said = fed(&["--connect", server.address()], |mut stdin| {
            let chunk = vec![b'x'; 1 << 20];
            let mut next = stdin.write_all(start.as_bytes());
            while next.is_ok() && written < ENDLESS {
                next = stdin.write_all(&chunk);
                written += chunk.len();
            }
        });
        assert_eq!(said.code, Some(1), "{start}: {} {}", said.out, said.err);
        assert_eq!(
            said.err, "error: stopped at line 1\n  because: a statement is not terminated within 64 MiB\n",
            "{start}"
        );
        assert!(written < ENDLESS, "{start}: all of {written} bytes were read");
    }
    // A slightly oversized value is a statement error. A much larger one is rejected without being read.
    for (len, error) in [((16 << 20) + 1, "16777217 bytes"), (20 << 20, "invalid bulk length")] {
        let long = format!("CREATE 'a' = '{}';\nCREATE 'after' = '1';\n", "x".repeat(len));
        let said = piped(&["--connect", server.address()], &long);
        assert_eq!((said.code, said.out.as_str()), (Some(1), ""), "{}", said.err);
        assert!(said.err.contains(error) && said.err.len() < 1000, "{}", said.err);
    }
    assert_eq!(server.wire().say("DBSIZE"), ":0\\r\\n");
}

#[test]
fn closed_stdout_stops_script() {
    let _watchdog = Watchdog::minutes(5, "closed_stdout_stops_script");
    let server = Server::start(&[]);
    let filled = server.wire().call(&[b"SET", b"long", &vec![b'x'; 1 << 20]]);
    assert_eq!(filled, b"+OK\r\n");
    let mut child = start(&["--connect", server.address(), "-c", "PING\nGET long\nGET long\nSET after 1\n"]);
    let mut line = String::new();
    let mut out = BufReader::new(child.stdout.take().unwrap());
    out.read_line(&mut line).unwrap();
    assert_eq!(line, "PONG\n");
    drop(out);
    let mut err = String::new();
    child.stderr.take().unwrap().read_to_string(&mut err).unwrap();
    assert_eq!((child.wait().unwrap().code(), err.as_str()), (Some(128 + 13), ""), "the script did not finish");
    assert_eq!(server.wire().say("GET after"), "$-1\\r\\n");
}

#[test]
fn subscriptions_are_refused() {
    let _watchdog = Watchdog::minutes(5, "subscriptions_are_refused");
    let folder = tempfile::tempdir().unwrap();
    for line in ["SUBSCRIBE a b", "punsubscribe a b"] {
        let Said { code, out, err } =
            said(&["--data", folder.path().join("data").to_str().unwrap(), "--create", "-c", line]);
        assert!(code == Some(1) && out.is_empty() && err.contains("use redis-cli"), "{out}{err}");
    }
}
