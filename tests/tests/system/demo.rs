//! Short runs of `skink demo`: its output, its exit code, and that it leaves nothing behind.

use rustix::process::{Pid, Signal, kill_process};
use skink_tests::cluster::wait_until;
use skink_tests::{Watchdog, Wire, binary};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// Starts the demo with its temporary data in `folder`.
fn start(folder: &Path, arguments: &[&str]) -> Child {
    let mut command = Command::new(binary::skink());
    command.arg("demo").args(arguments).env("TMPDIR", folder).env_remove("RUST_LOG").stdin(Stdio::null());
    // The settings of the user's real server must not reach the demo's.
    command.env("SKINK_CONFIG", "/nowhere/skink.toml").env("SKINK_PASSWORD_FILE", "/nowhere/password");
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Checks that neither data nor servers are left.
fn assert_nothing_is_left(folder: &Path) {
    assert_eq!(std::fs::read_dir(folder).unwrap().count(), 0, "data is left");
    assert_servers_end(folder);
}

fn assert_servers_end(folder: &Path) {
    let folder = folder.to_str().unwrap();
    let processes = || {
        let all = std::fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().path().join("cmdline"));
        let lines = all.filter_map(|path| std::fs::read(path).ok()).map(|line| line.escape_ascii().to_string());
        lines.filter(|line| line.contains(folder)).collect::<Vec<String>>()
    };
    wait_until("the servers to end", || processes().is_empty(), || processes().join("\n"));
}

/// Runs the demo, checks that it succeeds and fits 100 columns, and returns its output.
fn run_demo(arguments: &[&str]) -> String {
    let folder = tempfile::tempdir().unwrap();
    let output = start(folder.path(), arguments).wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!((output.status.code(), errors.as_str()), (Some(0), ""), "{text}");
    assert_nothing_is_left(folder.path());
    // The length of the temporary directory's path depends on the environment.
    let too_long = text.lines().find(|line| line.chars().count() > 100 && !line.starts_with("temporary data in"));
    assert_eq!(too_long, None, "{text}");
    text
}

/// Checks that `text` has lines that start with each of `steps`, in order.
fn assert_steps(text: &str, steps: &[&str]) {
    let mut lines = text.lines().map(str::trim_start);
    for step in steps {
        assert!(lines.any(|line| line.starts_with(step)), "{step:?} does not follow:\n{text}");
    }
}

#[test]
fn cluster_demo_loses_nothing() {
    let _watchdog = Watchdog::minutes(5, "cluster_demo_loses_nothing");
    run_cluster_demo(&[]);
}

#[test]
#[ignore = "slow: takes several seconds"]
fn cluster_demo_runs_the_papers_pipeline() {
    let _watchdog = Watchdog::minutes(5, "cluster_demo_runs_the_papers_pipeline");
    let text = run_cluster_demo(&["--parallelizer", "bitmap", "--recovery", "speedy"]);
    assert!(text.contains("--parallelizer bitmap --workers 2 --recovery speedy"), "{text}");
}

#[test]
#[ignore = "slow: takes several seconds"]
fn sharded_demo_has_each_key_on_one_shard() {
    let _watchdog = Watchdog::minutes(5, "sharded_demo_has_each_key_on_one_shard");
    let text = run_demo(&["--shards", "2", "--keys", "16", "--seconds", "1"]);
    let kills = ["kill -9 the leader       replica a", "kill -9 a follower       replica b"];
    let faults = [&["shard a", "shard b", "move slots               8192-16383 from shard a"], &kills[..]].concat();
    let checks = vec!["count keys", "count keys", "verify replica b3", "slots moved"];
    assert_steps(&text, &[faults, checks].concat());
    assert!(text.ends_with(" is present on every replica of exactly one shard.\n"), "{text}");
}

/// Runs a short cluster demo, checks its steps and its verdict, and returns its output.
fn run_cluster_demo(options: &[&str]) -> String {
    let text = run_demo(&[&["--keys", "16", "--seconds", "1"], options].concat());
    let round = ["load", "kill -9", "while it is down", "restart", "caught up"];
    let end = ["total load", "read back", "read back locally", "shut down (SIGTERM)", "verify replica 1"];
    let repair = ["flip a bit", "detected", "repaired", "while it was repaired"];
    let steps = [
        &["start cluster", "web consoles"],
        &round[..],
        &round,
        &repair,
        &end,
        &["verify replica 2", "verify replica 3"],
    ]
    .concat();
    assert_steps(&text, &steps);
    assert_steps(&text, &["kill -9 the leader", "kill -9 a follower"]);
    let summary = ["Summary", "load", "leader killed", "and restarted", "follower killed", "and restarted"];
    assert_steps(&text, &[&["verify replica 3"], &summary[..], &["segment corrupted"]].concat());
    assert!(text.ends_with("\n\nEvery acknowledged write is present on every replica.\n"), "{text}");
    text
}

/// Starts a long demo, and returns it with its temporary directory once its cluster is running.
fn running() -> (Child, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let mut child = start(folder.path(), &["--seconds", "3600"]);
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.trim_start().starts_with("start cluster")));
    (child, folder)
}

#[test]
fn interrupted_demo_cleans_up() {
    let _watchdog = Watchdog::minutes(5, "interrupted_demo_cleans_up");
    for signal in [Signal::HUP, Signal::INT] {
        let (mut child, folder) = running();
        kill_process(Pid::from_child(&child), signal).unwrap();
        let mut errors = String::new();
        child.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
        assert_eq!((child.wait().unwrap().code(), errors.as_str()), (Some(128 + signal.as_raw()), ""));
        assert_nothing_is_left(folder.path());
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn kept_cluster_serves_restarts_killed_replicas_and_cleans_up() {
    let _watchdog = Watchdog::minutes(5, "kept_cluster_serves_restarts_killed_replicas_and_cleans_up");
    let folder = tempfile::tempdir().unwrap();
    let mut child = start(folder.path(), &["--keep", "--keys", "16", "--seconds", "1"]);
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let line = lines.find(|line| line.starts_with("  replica 2") && line.contains("process")).unwrap();
    let words: Vec<&str> = line.split([' ', ',']).filter(|word| !word.is_empty()).collect();
    let ["replica", "2", address, "process", process, console] = words[..] else { panic!("{line}") };
    assert_eq!(Wire::connect(address).insist_on("SET k v"), "+OK\\r\\n");
    let line = lines.find(|line| line.starts_with("  sentinels")).unwrap();
    let sentinel = line.split([' ', ',']).find(|word| word.contains(':')).unwrap();
    assert!(Wire::connect(sentinel).say("ROLE").contains("sentinel"));
    kill_process(Pid::from_raw(process.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    assert!(lines.any(|line| line.contains("restarted as process")));
    let console = console.trim_start_matches("http://").trim_end_matches('/');
    assert!(crate::access::monitoring::get(console, "GET", "/").1.contains("<title>Skink"));
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert!(child.wait().unwrap().success());
    assert_nothing_is_left(folder.path());
}

#[test]
fn servers_exit_when_demo_is_killed() {
    let _watchdog = Watchdog::minutes(5, "servers_exit_when_demo_is_killed");
    let (mut child, folder) = running();
    child.kill().unwrap();
    child.wait().unwrap();
    assert_servers_end(folder.path());
}
