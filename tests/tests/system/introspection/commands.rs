//! What is derived from the syntax in the command table: the reference, and the help of `redis-cli`.

use skink_server::redis::{syntax, table};
use skink_tests::{Server, Watchdog, tools};
use std::fmt::Write;

const REFERENCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/commands.md");
const BEGIN: &str = "<!-- generated from the command table: begin -->\n";
const END: &str = "<!-- generated from the command table: end -->\n";
const GROUPS: &[(&str, &[&str])] = &[
    ("Values", &["string"]),
    ("Bits", &["bitmap"]),
    ("HyperLogLog", &["hyperloglog"]),
    ("Hashes", &["hash"]),
    ("Lists", &["list"]),
    ("Sets", &["set"]),
    ("Sorted sets", &["sorted-set"]),
    ("Geospatial indexes", &["geo"]),
    ("Streams", &["stream"]),
    ("Keys", &["generic"]),
    ("Transaction control", &["transactions"]),
    ("Scripts", &["scripting"]),
    ("Publish and subscribe", &["pubsub"]),
    ("Connections", &["connection"]),
    ("Administration", &["server", "cluster"]),
];

fn tables() -> String {
    assert!(table::with_subcommands().all(|spec| GROUPS.iter().any(|(_, groups)| groups.contains(&spec.group))));
    // Leave out `HELP`, and commands that do nothing without a subcommand.
    let is_listed =
        |spec: &&table::CommandSpec| !spec.name.ends_with("|help") && (spec.subcommands.is_empty() || spec.arity == -1);
    let mut text = String::new();
    for (title, groups) in GROUPS {
        writeln!(text, "\n### {title}\n\n| Command | Description |\n| --- | --- |").unwrap();
        for spec in table::with_subcommands().filter(is_listed).filter(|spec| groups.contains(&spec.group)) {
            writeln!(text, "| `{}` | {} |", spec.usage().replace('|', "\\|"), spec.summary).unwrap();
        }
    }
    text
}

#[test]
fn command_reference_is_current() {
    let written = std::fs::read_to_string(REFERENCE).unwrap();
    let (before, after) = (written.split_once(BEGIN).unwrap().0, written.split_once(END).unwrap().1);
    let expected = format!("{before}{BEGIN}{}\n{END}{after}", tables());
    if std::env::var_os("SKINK_REGENERATE_GOLDEN").is_some_and(|value| value == "1") {
        return std::fs::write(REFERENCE, expected).unwrap();
    }
    assert!(written == expected, "docs/reference/commands.md is stale: run this test with SKINK_REGENERATE_GOLDEN=1");
}

#[test]
fn syntax_agrees_with_arity() {
    for spec in table::with_subcommands().filter(|spec| spec.subcommands.is_empty()) {
        let arguments: usize = syntax::parse(spec.syntax).iter().map(syntax::Argument::min_words).sum();
        let words = spec.name.split('|').count() + arguments;
        assert_eq!(words, spec.arity.unsigned_abs() as usize, "{}: the syntax follows the name", spec.usage());
        assert_eq!(spec.syntax.matches(['[', '<']).count(), spec.syntax.matches([']', '>']).count(), "{spec:?}");
    }
}

#[test]
fn command_list_refuses_a_long_pattern() {
    let request = ["COMMAND", "LIST", "FILTERBY", "PATTERN"].map(String::from).into_iter().chain(["*?".repeat(513)]);
    let error = skink_server::redis::parse(request.map(Into::into).collect()).unwrap_err();
    assert_eq!(error.to_string(), "ERR the pattern must have at most 1024 bytes");
}

#[test]
#[ignore = "needs redis-cli"]
fn redis_cli_shows_the_syntax() {
    let _watchdog = Watchdog::minutes(5, "redis_cli_shows_the_syntax");
    let server = Server::start(&[]);
    for version in ["-2", "-3"] {
        let help = tools::run("redis-cli", &[version, "-p", server.port()], "help set\nhelp mset\n");
        assert!(
            help.contains("key value [NX|XX|IFEQ current|IFNE current] [GET] [EX seconds|PX milliseconds|"),
            "{help}"
        );
        assert!(help.contains("key value [key value ...]"), "{help}");
    }
}
