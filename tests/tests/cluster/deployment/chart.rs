//! What `helm` makes of the chart. `kubernetes.rs` runs its pods.

use serde_json::Value;
use skink_tests::tools;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../shell/packaging/chart");
pub const MANIFEST: &str = include_str!("../../../../shell/packaging/kubernetes.yml");

pub fn parse(manifest: &str) -> Vec<Value> {
    let to_json = "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(sys.stdin))))";
    serde_json::from_str(&tools::run(tools::python_with("yaml"), &["-c", to_json], manifest)).unwrap()
}

/// Returns the objects for the default values with these changes, or the error.
fn render(values: &str) -> Result<Vec<Value>, String> {
    let output = tools::output("helm", &["template", "db", CHART, "--set", &format!("image=skink,{values}")], "");
    let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    if output.status.success() { Ok(parse(&out)) } else { Err(error) }
}

fn of_kind<'a>(objects: &'a [Value], kind: &str) -> Vec<&'a Value> {
    objects.iter().filter(|object| object["kind"] == kind).collect()
}

#[test]
#[ignore = "needs helm and PyYAML"]
fn manifest_is_the_output_of_the_chart() {
    let values = format!("--values={CHART}/one-password.yaml");
    tools::run("helm", &["lint", "--strict", CHART, &values], "");
    assert_eq!(tools::run("helm", &["template", "skink", CHART, &values], "").trim(), MANIFEST.trim());
}

#[test]
#[ignore = "needs helm and PyYAML"]
fn only_a_job_for_a_named_backup_restores() {
    let usual = render("replicas=5,backups.bucketSecret=bucket").unwrap();
    let replicas = of_kind(&usual, "StatefulSet")[0].to_string();
    assert!(["--tls-cert", "--acl-file", "5=db-5."].iter().all(|it| replicas.contains(it)), "{replicas}");
    assert!(!usual.iter().any(|object| object.to_string().contains("restore")) && !replicas.contains("bucket"));

    for values in ["restore.backup=000002-20270101T030000Z", "restore.snapshot=0123abcd,backups.bucketSecret=bucket"] {
        let objects = render(values).unwrap();
        assert_eq!(of_kind(&objects, "StatefulSet")[0]["spec"]["replicas"], 0);
        assert_eq!(of_kind(&objects, "CronJob")[0]["spec"]["suspend"], true);
        assert_eq!([of_kind(&objects, "Job").len(), of_kind(&objects, "PersistentVolumeClaim").len()], [3, 3]);
    }
    for (values, problem) in [
        ("restore.snapshot=latest,backups.bucketSecret=bucket", "must be an id"),
        ("restore.snapshot=0123abcd", "needs backups.bucketSecret"),
        ("restore.backup=.", "must be the name of one backup"),
        ("replicas=0", "replicas must be"),
        ("image=", "set image"),
    ] {
        assert!(render(values).is_err_and(|error| error.contains(problem)), "{values}");
    }
}
