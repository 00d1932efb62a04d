//! Completions, man pages, and the shipped configuration and alert rules. `shell/packaging/test-deb` tests the package.

use super::{Service, finish, skink};
use crate::access::monitoring::get;
use skink_tests::cluster::REPLICAS;
use skink_tests::{Shards, Watchdog, tools};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../shell/packaging");

#[test]
fn completions_and_man_pages_cover_the_flags() {
    let folder = tempfile::tempdir().unwrap();
    for shell in ["bash", "zsh", "fish"] {
        let (code, script, _) = finish(skink(folder.path(), &format!("completions {shell}"), &[]));
        assert!(code == 0 && script.contains("log-format") && script.contains("handoff"), "{shell}");
    }
    assert_eq!(finish(skink(folder.path(), "man-pages man", &[])).0, 0);
    let page = |name: &str| std::fs::read_to_string(folder.path().join("man").join(name)).unwrap();
    assert!(page("skink.1").contains("skink\\-serve(1)") && page("skink-replica-add.1").contains("no\\-wait"));
    assert!(page("skink-serve.1").contains("SKINK_LOG_FORMAT"));
    let (code, _, error) = finish(skink(folder.path(), "man-pages man/skink.1", &[]));
    assert!(code == 1 && error.contains("cannot write the man pages to man/skink.1"), "{error}");
}

#[test]
fn shipped_configuration_starts_a_server() {
    let _watchdog = Watchdog::minutes(5, "shipped_configuration_starts_a_server");
    let (folder, file) = (tempfile::tempdir().unwrap(), format!("{FOLDER}/skink.toml"));
    let line = "serve --backup-dir backups --metrics-listen 127.0.0.1:0";
    let mut server = Service::spawn(skink(folder.path(), line, &[("SKINK_CONFIG", &file)]));
    assert_eq!(server.wire().say("SET k v"), "+OK\\r\\n");
}

#[test]
fn commented_settings_in_shipped_configuration_are_valid() {
    let (folder, text) =
        (tempfile::tempdir().unwrap(), std::fs::read_to_string(format!("{FOLDER}/skink.toml")).unwrap());
    let lines = text.lines().map(|line| line.trim_start_matches("# "));
    let settings: Vec<&str> = lines.filter(|line| line.starts_with('[') || line.contains(" = ")).collect();
    assert!(settings.contains(&"[cluster]"));
    std::fs::write(folder.path().join("skink.toml"), settings.join("\n")).unwrap();
    // This flag is rejected only after the file has been accepted.
    let (_, _, error) = finish(skink(folder.path(), "serve --config skink.toml --recovery-rate-mb 1", &[]));
    assert!(error.contains("--recovery-rate-mb 1 is too low"), "{error}");
}

#[test]
fn alert_rules_use_only_exported_metrics() {
    let _watchdog = Watchdog::minutes(5, "alert_rules_use_only_exported_metrics");
    let small = ["--segments", "4", "--log-file-mb", "2", "--max-value-mb", "1", "--metrics-listen", "127.0.0.1:0"];
    let shards = Shards::of_clusters(&small);
    let cluster = &shards.low;
    assert_eq!(cluster.wire(REPLICAS[0]).say("SET k v"), "+OK\\r\\n");
    let address = crate::access::monitoring::metrics_address(&cluster.server(REPLICAS[0]).log()).unwrap();
    let (_, metrics) = get(&address, "GET", "/metrics");
    let rules = std::fs::read_to_string(format!("{FOLDER}/alerts.yml")).unwrap();
    // A word is a metric's name, with its labels if the rule selects any.
    let words = rules.split(|c: char| c.is_whitespace() || "()[,".contains(c));
    let series: Vec<&str> = words.filter(|word| word.starts_with("skink_") || word.starts_with("process_")).collect();
    assert!(series.len() > 10);
    for name in series {
        let is_sample = |line: &str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{']));
        assert!(metrics.lines().any(is_sample), "{name} is not exported:\n{metrics}");
    }
    assert!(metrics.contains("\nskink_alarm{name=\""), "no alarm is exported:\n{metrics}");
    for alarm in metrics.lines().filter_map(|line| line.strip_prefix("skink_alarm{name=\"")?.split('"').next()) {
        assert!(rules.contains(&format!("skink_alarm{{name=\"{alarm}\"}}")), "no rule for the alarm {alarm}");
    }
}

#[test]
#[ignore = "needs promtool"]
fn alert_rules_pass_promtool() {
    tools::run("promtool", &["check", "rules", "--lint-fatal", &format!("{FOLDER}/alerts.yml")], "");
    tools::run("promtool", &["test", "rules", &format!("{FOLDER}/alerts.test.yml")], "");
}
