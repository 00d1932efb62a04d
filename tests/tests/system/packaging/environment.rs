//! `SKINK_*` variables.

use super::{Service, finish, skink};
use skink_tests::{Server, Watchdog};

#[test]
fn flags_override_variables_which_override_file() {
    let _watchdog = Watchdog::minutes(5, "flags_override_variables_which_override_file");
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("skink.toml"), "segments = 2\ncheckpoint_seconds = 77\nio_threads = 3").unwrap();
    let variables = [
        ("SKINK_CONFIG", "skink.toml"),
        ("SKINK_IO_THREADS", "overridden, so never parsed"),
        ("SKINK_CHECKPOINT_SECONDS", ""),
        ("SKINK_PORT", "tcp://10.0.0.1:7379"),
        ("SKINK_SERVICE_HOST", "10.0.0.1"),
        ("SKINK_WROKERS", "1"),
    ];
    let mut server = Service::spawn(skink(folder.path(), "serve --io-threads 1", &variables));
    let mut wire = server.wire();
    for (name, value) in [("segments", 4), ("checkpoint.interval_seconds", 77), ("io*threads", 1)] {
        let reply = wire.say(&format!("CONFIG GET {name}"));
        assert!(reply.ends_with(&format!("\\n{value}\\r\\n")), "{name}: {reply}");
    }
    let log = server.stop();
    assert!(log.contains("settings from the environment: SKINK_CONFIG, SKINK_DATA,"), "{log}");
    assert!(log.contains("SKINK_WROKERS is unknown and ignored; did you mean SKINK_WORKERS?"), "{log}");
    assert!(!log.contains("SKINK_PORT") && !log.contains("SKINK_SERVICE_HOST"), "{log}");
}

#[test]
fn errors_name_the_variable() {
    let folder = tempfile::tempdir().unwrap();
    for (line, name, value, expected) in [
        ("serve", "SKINK_SEGMENTS", "0", "SKINK_SEGMENTS is invalid: expected a whole number from 1 to 4096"),
        ("serve", "SKINK_LOG_FORMAT", "xml", "SKINK_LOG_FORMAT is invalid: expected one of text, json"),
        ("serve", "SKINK_REPLICA", "1", "SKINK_REPLICA"),
        ("serve", "SKINK_DATA", "", "--data"),
        ("status", "SKINK_CONNECT", "a:1,b:c", "SKINK_CONNECT is invalid"),
    ] {
        let (code, _, error) = finish(skink(folder.path(), line, &[(name, value)]));
        assert!(code == 2 && error.contains(expected), "{name}: {code} {error}");
    }
}

#[test]
fn help_names_every_variable_without_its_value() {
    let folder = tempfile::tempdir().unwrap();
    let help = |line| finish(skink(folder.path(), line, &[("SKINK_CONNECT", "hunter2"), ("SKINK_DATA", "hunter2")])).1;
    let serve = help("serve --help").split_whitespace().collect::<Vec<_>>().join(" ");
    let flags: Vec<&str> = serve.split(" <").filter_map(|text| text.rsplit(' ').next()?.strip_prefix("--")).collect();
    assert!(flags.len() > 20 && !serve.contains("hunter2"), "{serve}");
    for flag in flags {
        assert!(serve.contains(&format!("[env: SKINK_{}]", flag.replace('-', "_").to_uppercase())), "{flag}");
    }
    for line in
        ["shell --help", "status --help", "export --help", "import --help", "backup --help", "replica add --help"]
    {
        let text = help(line);
        assert!(text.contains("SKINK_CONNECT") && text.contains("SKINK_PASSWORD_FILE"), "{text}");
        assert!(!text.contains("hunter2") && !text.contains("SKINK_DATA"), "{text}");
    }
}

#[test]
fn clients_take_only_connection_variables() {
    let _watchdog = Watchdog::minutes(5, "clients_take_only_connection_variables");
    let (folder, server) = (tempfile::tempdir().unwrap(), Server::start(&[]));
    server.wire().say("SET k v");
    let run = |line: &str, address| finish(skink(folder.path(), line, &[("SKINK_CONNECT", address)]));
    assert_eq!(run("shell -c DBSIZE", server.address()).1, "1\n");
    assert_eq!(run("shell --data own --create -c DBSIZE", server.address()).1, "0\n");
    assert_eq!(run(&format!("status --connect {}", server.address()), "invalid").0, 0);
    assert!(run("replica remove 2", "127.0.0.1:1").2.contains("127.0.0.1:1"));
    for line in ["replica --connect 127.0.0.1:2 remove 2", "replica remove 2 --connect 127.0.0.1:2"] {
        assert!(run(line, "127.0.0.1:1").2.contains("127.0.0.1:2"), "{line}");
    }
    assert_eq!(run("restore own", server.address()).0, 2, "SKINK_DATA is no target for a restore");
    assert!(!folder.path().join("data").exists());
}
