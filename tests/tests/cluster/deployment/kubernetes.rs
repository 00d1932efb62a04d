//! Plays the kubelet for the StatefulSet: its arguments, variables, volumes and probes all come from the manifest.

use super::chart::{self, MANIFEST};
use super::{PASSWORD, Process, Writers, assert_present, insist, wait_for_probe};
use redis::Commands;
use serde_json::Value;
use skink_tests::cluster::{Addresses, REPLICAS};
use skink_tests::{Certificates, Watchdog, binary};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use tempfile::TempDir;

const NAMESPACE: &str = "test";

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().unwrap().iter()
}

/// A process with its own volumes, which are lost on drop.
struct Pod {
    _process: Process,
    _volumes: TempDir,
}

struct StatefulSet {
    object: Value,
    addresses: Addresses,
    certificates: Certificates,
}

impl StatefulSet {
    fn parse() -> StatefulSet {
        let objects = Value::from(chart::parse(MANIFEST));
        let object = items(&objects).find(|object| object["kind"] == "StatefulSet").unwrap().clone();
        // The test assumes what these settings do: pods 1 to 3 start together, and have names before they are ready.
        let spec = &object["spec"];
        assert!(spec["ordinals"]["start"] == 1 && spec["replicas"] == 3 && spec["podManagementPolicy"] == "Parallel");
        let peers = items(&objects).find(|object| object["metadata"]["name"] == spec["serviceName"]).unwrap();
        assert_eq!(peers["spec"]["publishNotReadyAddresses"], true);
        StatefulSet { object, addresses: Addresses::free(), certificates: Certificates::create() }
    }

    fn pod_spec(&self) -> &Value {
        &self.object["spec"]["template"]["spec"]
    }

    /// Returns the files of a Secret that the guide creates.
    fn secret(&self, name: &str) -> Vec<(&str, String)> {
        let read = |file| fs::read_to_string(self.certificates.path(file)).unwrap();
        match name {
            "skink-tls" => vec![("ca.pem", read("ca.pem")), ("replica.pem", read("replica-1.pem"))],
            "skink-password" => vec![("password", PASSWORD.into())],
            _ => panic!("unknown Secret {name}"),
        }
    }

    /// Starts a pod on a new data volume.
    fn start(&self, ordinal: usize) -> Pod {
        let (container, volumes) = (&self.pod_spec()["containers"][0], tempfile::tempdir().unwrap());
        let mut substitutions = vec![("0.0.0.0".to_string(), self.addresses.host(ordinal))];
        let (name, service) = (text(&self.object["metadata"]["name"]), text(&self.object["spec"]["serviceName"]));
        for peer in REPLICAS {
            substitutions.push((format!("{name}-{peer}.{service}.{NAMESPACE}.svc"), self.addresses.host(peer)));
        }
        // The process keeps this machine's `/tmp`, which holds the other volumes.
        for mount in items(&container["volumeMounts"]).filter(|mount| mount["mountPath"] != "/tmp") {
            let folder = volumes.path().join(text(&mount["name"]));
            fs::create_dir(&folder).unwrap();
            substitutions.push((text(&mount["mountPath"]).into(), folder.display().to_string()));
        }
        for claim in items(&self.object["spec"]["volumeClaimTemplates"]) {
            fs::create_dir(volumes.path().join(text(&claim["metadata"]["name"])).join("lost+found")).unwrap();
        }
        for volume in items(&self.pod_spec()["volumes"]).filter(|volume| volume["secret"].is_object()) {
            let mode = volume["secret"]["defaultMode"].as_u64().unwrap().try_into().unwrap();
            for (file, contents) in self.secret(text(&volume["secret"]["secretName"])) {
                let path = volumes.path().join(text(&volume["name"])).join(file);
                fs::write(&path, contents).unwrap();
                fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            }
        }
        // In reverse, so that variables are expanded before the names and paths in them are mapped.
        let expand = |value: &Value, substitutions: &[(String, String)]| {
            substitutions.iter().rfold(text(value).to_string(), |value, (from, to)| value.replace(from, to))
        };
        let mut command = Command::new(binary::skink());
        for variable in items(&container["env"]) {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some("metadata.labels['apps.kubernetes.io/pod-index']") => ordinal.to_string(),
                Some("metadata.namespace") => NAMESPACE.into(),
                Some(field) => panic!("unknown field {field}"),
                None => expand(&variable["value"], &substitutions),
            };
            command.env(text(&variable["name"]), &value);
            substitutions.push((format!("$({})", text(&variable["name"])), value));
        }
        command.args(items(&container["args"]).map(|argument| expand(argument, &substitutions)));
        // A slow transfer stands in for a large database.
        command.env("SKINK_RECOVERY_RATE_MB", "8");
        Pod { _process: Process::start(&mut command), _volumes: volumes }
    }

    fn wait_for(&self, probe: &str, ordinal: usize) {
        let container = &self.pod_spec()["containers"][0];
        let request = &container[probe]["httpGet"];
        let port = items(&container["ports"]).find(|port| port["name"] == request["port"]).unwrap();
        let port = port["containerPort"].as_u64().unwrap().try_into().unwrap();
        wait_for_probe(self.addresses, ordinal, port, text(&request["path"]));
    }
}

#[test]
#[ignore = "slow, and needs PyYAML"]
fn replacing_every_disk_when_ready_preserves_writes() {
    let _watchdog = Watchdog::minutes(10, "replacing_every_disk_when_ready_preserves_writes");
    let set = StatefulSet::parse();
    let mut pods = Vec::new();
    for ordinal in REPLICAS {
        pods.push(set.start(ordinal));
        // A pod that waits for its peers must not be restarted.
        set.wait_for("livenessProbe", ordinal);
    }
    REPLICAS.into_iter().for_each(|ordinal| set.wait_for("readinessProbe", ordinal));

    // 64 MB that compress poorly, which take about 8 s to transfer.
    let clients = REPLICAS.map(|replica| set.addresses.client(replica));
    let padding: String = (0..100_000).map(|_| rand::random_range('!'..='~')).collect();
    let large_value = |key: &str| format!("{key}{padding}");
    let large_keys: Vec<String> = (0..640).map(|number| format!("large-{number}")).collect();
    large_keys.iter().for_each(|key| insist(&clients[0], |connection| connection.set(key, large_value(key))));
    let mut writers = Writers::start(&clients);
    // Enough batches for a hand-off.
    writers.advance(1500);

    for ordinal in REPLICAS.into_iter().rev() {
        drop(pods.remove(ordinal - 1));
        pods.insert(ordinal - 1, set.start(ordinal));
        set.wait_for("readinessProbe", ordinal);
    }

    writers.advance(200);
    let keys = writers.stop();
    for client in &clients {
        assert_present(client, &large_keys, large_value);
        assert_present(client, &keys, str::to_string);
    }
}
