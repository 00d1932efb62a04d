//! JSON logs.

use super::{Service, finish, skink};
use serde_json::Value;
use skink_tests::Watchdog;

/// Checks that every line is an event, and returns their levels and messages.
fn events(log: &str) -> Vec<String> {
    let event = |line: &str| {
        let event: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        humantime::parse_rfc3339(event["timestamp"].as_str().unwrap()).unwrap();
        format!("{} {}", event["level"].as_str().unwrap(), event["message"].as_str().unwrap())
    };
    log.lines().map(event).collect()
}

#[test]
fn every_log_line_is_json() {
    let _watchdog = Watchdog::minutes(5, "every_log_line_is_json");
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("skink.toml"), "log_format = 'json'").unwrap();
    let mut server = Service::spawn(skink(folder.path(), "serve --config skink.toml", &[]));
    server.wire().say("SET k v");
    let log = server.stop();
    assert!(events(&log).iter().any(|event| event.starts_with("INFO stopping")), "{log}");
    assert!(log.contains("\"signal\":15"), "{log}");
}

#[test]
fn fatal_errors_are_json() {
    let _watchdog = Watchdog::minutes(5, "fatal_errors_are_json");
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("broken.toml"), "a = [\nlog_format = 'json' # for the collector").unwrap();
    for (line, format, expected_code, expected) in [
        ("serve --log off --data broken.toml/data", "json", 1, "ERROR cannot start the server"),
        ("serve --replica 1", "json", 2, "ERROR --replica needs --cluster"),
        ("serve --config broken.toml", "", 2, "ERROR the configuration file broken.toml is invalid"),
        ("serve --banana", "json", 2, "ERROR unexpected argument '--banana'"),
        ("serve --segments 0 --log-format json", "text", 2, "ERROR invalid value '0'"),
    ] {
        let (code, _, log) = finish(skink(folder.path(), line, &[("SKINK_LOG_FORMAT", format)]));
        assert!(code == expected_code && events(&log).last().unwrap().starts_with(expected), "{line}: {code} {log}");
    }
}
