//! `skink init`, and the way from its folders to a cluster with backups in a bucket.

use skink_tests::server::run;
use skink_tests::{Watchdog, binary, tools};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

#[test]
fn init_gives_machines_no_secret_that_they_do_not_need() {
    let folder = tempfile::tempdir().unwrap();
    let out = folder.path().join("it's new");
    let init = |hosts: &[&str]| run([&["init", "--out", out.to_str().unwrap()], hosts].concat());
    for hosts in [&["a", "b", "A."][..], &["a:7379"], &["*.example"], &["../a"], &["keep"], &[]] {
        assert!(init(hosts).code != Some(0) && !out.exists(), "{hosts:?}");
    }
    let steps = init(&["db1", "10.0.0.2", "[fd00::3]"]);
    assert!(steps.code == Some(0) && steps.text.contains(r"it'\''s new'/db1 db1:"), "{steps:?}");
    assert!(fs::read_to_string(out.join("db1/skink.toml")).unwrap().contains(r#"3 = "[fd00::3]:7380""#));

    let kept = |name| fs::read_to_string(out.join("keep").join(name)).unwrap().trim().to_string();
    let secrets = ["ca.key", "admin.password", "app.password"].map(kept);
    assert!(secrets[1] != secrets[2] && !secrets.iter().any(|secret| steps.text.contains(secret)));
    for path in ["db1", "10.0.0.2", "fd00::3"].iter().flat_map(|it| fs::read_dir(out.join(it)).unwrap()) {
        let path = path.unwrap().path();
        let (text, mode) = (fs::read_to_string(&path).unwrap(), path.metadata().unwrap().permissions().mode());
        assert!(!secrets.iter().any(|secret| text.contains(secret)) && !text.contains("@\n"), "{path:?}");
        assert!(mode & 0o077 == 0 || path.ends_with("ca.pem") || path.ends_with("skink.toml"), "{path:?}");
    }
    assert!(init(&["other"]).text.contains("already exists") && !out.join("other").exists());
    assert_eq!(kept("ca.key"), secrets[0]);
}

#[test]
#[ignore = "needs root and iproute2 for namespaces, restic, SeaweedFS and npm"]
fn three_machines_fail_over_and_are_restored_from_a_bucket() {
    let _watchdog = Watchdog::minutes(10, "three_machines_fail_over_and_are_restored_from_a_bucket");
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/deployment/production.sh"));
    let node = tools::node_with_redis_clients();
    script.envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let release = std::env::var_os("SKINK_ARCHIVE").unwrap_or_else(|| binary::skink().into());
    assert!(script.arg(release).status().unwrap().success());
}
