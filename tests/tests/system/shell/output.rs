//! Output for programs is exact, output that is lost is a failure, and help fits a terminal.

use super::{done, said};
use skink_tests::server::run;
use skink_tests::{Server, Watchdog, binary};
use std::fs::File;
use std::process::Command;

#[test]
fn formats_keep_values_exact() {
    let _watchdog = Watchdog::minutes(5, "formats_keep_values_exact");
    let server = Server::start(&[]);
    let output = |text: &str| done(&["--connect", server.address(), "-c", text]);
    let json = output(".mode json\nINCRBY n 9007199254740991\nINCR n\nINCREMENT 'm' BY -9007199254740993");
    assert_eq!(json, "9007199254740991\n\"9007199254740992\"\n[{\"value\":\"-9007199254740993\"}]\n");
    server.wire().call(&[b"SET", b"a,b", b"say \"hi\"\n"]);
    let csv = output(".mode csv\nREAD 'a,b'");
    let start = "key,value,revision,expires_at_ms\n\"a,b\",\"say \"\"hi\"\"\n\",";
    assert!(csv.starts_with(start) && csv.ends_with(",\n"), "{csv}");
    let vertical = output(".mode vertical\nREAD 'n'");
    assert!(vertical.starts_with("-- row 1\nkey        | n\nvalue      | 9007199254740992\n"), "{vertical}");
}

#[test]
fn results_go_to_the_output_file() {
    let _watchdog = Watchdog::minutes(5, "results_go_to_the_output_file");
    let (server, folder) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let [csv, list] = ["a b.csv", "b.csv"].map(|name| folder.path().join(name).display().to_string());
    std::fs::write(&csv, "an earlier result, which is longer").unwrap();
    let text = format!(".output {csv}\nSELECT 1 AS a, 'x,y' AS b;\n.output {list}\n.mode list\nCOUNT;\n.output\nPING");
    assert_eq!(done(&["--connect", server.address(), "-c", &text]), "PONG\n");
    assert_eq!([csv, list].map(|path| std::fs::read_to_string(path).unwrap()), ["a,b\n1,\"x,y\"\n", "count\n0\n"]);
    for path in ["/dev/full", "/nonexistent/a"] {
        let said = said(&["--connect", server.address(), "-c", &format!(".output {path}\nPING\nSET a 1")]);
        assert!(said.code == Some(1) && said.err.contains("cannot write") && said.err.contains(path), "{}", said.err);
    }
    server.wire().exchange("DBSIZE", ":0");
}

#[test]
fn unwritable_output_is_a_failure() {
    let _watchdog = Watchdog::minutes(5, "unwritable_output_is_a_failure");
    let (mut server, folder) = (Server::start(&[]), tempfile::tempdir().unwrap());
    let check = |arguments: &[&str], last: &str| {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let output = Command::new(binary::skink()).args(arguments).arg(last).stdout(full).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && error.contains("cannot write"), "{arguments:?}: {error}");
    };
    for arguments in [&["status"][..], &["export"], &["replica", "replace", "1"]] {
        check(arguments, &format!("--connect={}", server.address()));
    }
    server.stop();
    let restore = ["restore", "--force-new-cluster", "--data", folder.path().to_str().unwrap()];
    for arguments in [&["verify"][..], &["inspect", "deplog"], &["shell", "-c", "PING", "--data"], &restore] {
        check(arguments, server.data().to_str().unwrap());
    }
}

#[test]
fn help_fits_100_columns() {
    let _watchdog = Watchdog::minutes(5, "help_fits_100_columns");
    let mut commands = vec![String::new()];
    while let Some(command) = commands.pop() {
        let [short, long] = ["-h", "--help"].map(|flag| run(command.split_whitespace().chain([flag])).text);
        assert!(short.contains("Options:") && long.contains("Options:"), "skink{command}: {short}{long}");
        assert!(
            !command.is_empty() || short.contains("\nGet started:\n  demo ") && short.contains("\nExamples:\n"),
            "{short}"
        );
        for line in short.lines().chain(long.lines()) {
            assert!(line.chars().count() <= 100, "skink{command}: {line}");
        }
        // The lists of commands are between the usage and the options.
        let lists = short.split("\n\n").filter(|part| part.starts_with("Commands:") || command.is_empty());
        let listed = lists.take_while(|part| !part.starts_with("Options:")).flat_map(|part| part.lines().skip(1));
        let names = listed
            .filter(|line| line.starts_with("  ") && !line.starts_with("   "))
            .filter_map(|line| line.split_whitespace().next());
        commands.extend(names.filter(|name| *name != "help").map(|name| format!("{command} {name}")));
    }
}
