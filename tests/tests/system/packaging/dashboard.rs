//! Runs the queries of the Grafana dashboard against a Prometheus that scrapes two shards of three replicas.

use crate::access::monitoring::metrics_address;
use rustix::process::Pid;
use serde_json::{Value, json};
use skink_tests::cluster::{Addresses, REPLICAS, wait_until};
use skink_tests::{Cluster, Shards, Watchdog, watchdog};
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

const DASHBOARD: &str = include_str!("../../../../shell/packaging/dashboard.json");

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// A Prometheus server, which is killed on drop.
struct Prometheus {
    process: Child,
    address: String,
    _folder: TempDir,
}

impl Prometheus {
    /// Starts a server with one job for each cluster.
    fn start(jobs: [(&str, &Cluster); 2]) -> Prometheus {
        let jobs = jobs.map(|(name, cluster)| {
            let targets = REPLICAS.map(|replica| metrics_address(&cluster.server(replica).log()).unwrap());
            json!({"job_name": name, "scrape_interval": "1s", "static_configs": [{"targets": targets}]})
        });
        let (folder, address) = (tempfile::tempdir().unwrap(), Addresses::free().client(1));
        fs::write(folder.path().join("prometheus.yml"), json!({"scrape_configs": jobs}).to_string()).unwrap();
        let mut command = Command::new("prometheus");
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"]);
        command.args(["--web.listen-address", &address]).current_dir(&folder).stdin(Stdio::null());
        let process = command.spawn().expect("prometheus is installed");
        watchdog::adopt(Pid::from_child(&process));
        Prometheus { process, address, _folder: folder }
    }

    /// Returns the `data` that the HTTP API gives for one parameter, or null while the server is starting.
    fn get(&self, path: &str, parameter: &str, value: &str) -> Value {
        let encoded: String = value.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let get = || -> io::Result<Value> {
            let (mut stream, mut response) = (TcpStream::connect(&self.address)?, String::new());
            stream.write_all(format!("GET /api/v1/{path}?{parameter}={encoded} HTTP/1.0\r\n\r\n").as_bytes())?;
            stream.read_to_string(&mut response)?;
            Ok(serde_json::from_str(response.split_once("\r\n\r\n").unwrap_or_default().1)?)
        };
        let mut response = get().unwrap_or_default();
        assert!(response["status"] != "error", "{value}: {response}");
        response["data"].take()
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
        watchdog::forget(Pid::from_child(&self.process));
    }
}

/// Replaces the variables in a query by their values.
fn expand(query: &Value, variables: &[(String, String)]) -> String {
    variables.iter().fold(query.as_str().unwrap().to_string(), |query, (name, value)| query.replace(name, value))
}

/// Returns the legend of each series that has a number as its value.
fn legends(data: &Value, format: &str) -> Vec<String> {
    let legend = |series: &Value| {
        let labels = series["metric"].as_object().unwrap().iter();
        labels.fold(format.to_string(), |text, (name, value)| {
            text.replace(&["{{", name, "}}"].concat(), value.as_str().unwrap())
        })
    };
    items(&data["result"]).filter(|series| series["value"][1] != "NaN").map(legend).collect()
}

#[test]
#[ignore = "needs prometheus"]
fn every_dashboard_query_returns_data() {
    let _watchdog = Watchdog::minutes(5, "every_dashboard_query_returns_data");
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let small = ["--segments", "4", "--log-file-mb", "2", "--max-value-mb", "1", "--metrics-listen", "127.0.0.1:0"];
    let mut shards = Shards::of_clusters(&small);
    let prometheus = Prometheus::start([("skink-low", &shards.low), ("skink-high", &shards.high)]);
    // One shard loses its quorum, which raises an alarm.
    shards.high.kill9(2);
    shards.high.kill9(3);

    let mut variables = vec![("$__rate_interval".to_string(), "1m".to_string())];
    for variable in items(&dashboard["templating"]["list"]).filter(|variable| variable["type"] == "query") {
        let query = expand(&variable["query"], &variables);
        let arguments = query.strip_prefix("label_values(").and_then(|rest| rest.strip_suffix(')')).unwrap();
        let (selector, label) = arguments.rsplit_once(", ").unwrap();
        let values = || prometheus.get(&format!("label/{label}/values"), "match[]", selector);
        // Replicas that are down must be listed too.
        let expected = if label == "job" { 2 } else { 6 };
        wait_until(&query, || items(&values()).count() == expected, || values().to_string());
        let all: Vec<String> = items(&values()).map(|value| value.as_str().unwrap().to_string()).collect();
        variables.push((format!("${}", variable["name"].as_str().unwrap()), format!("({})", all.join("|"))));
    }

    let run = |target: &Value| {
        let mut wire = shards.low.wire(1);
        for request in ["SET b 1", "GET b", "LPOP b"] {
            wire.insist_on(request);
        }
        let data = prometheus.get("query", "query", &expand(&target["expr"], &variables));
        legends(&data, target["legendFormat"].as_str().unwrap())
    };
    let panels: Vec<&Value> = items(&dashboard["panels"]).filter(|panel| panel["type"] != "row").collect();
    for panel in &panels {
        assert!(panel["datasource"]["uid"] == "${datasource}" && items(&panel["targets"]).count() > 0, "{panel}");
        for target in items(&panel["targets"]) {
            wait_until(&format!("data for {}", panel["title"]), || !run(target).is_empty(), || target.to_string());
            let mut legends = run(target);
            legends.sort();
            assert!(
                legends.windows(2).all(|pair| pair[0] != pair[1]) && !legends.concat().contains("{{"),
                "{legends:?}"
            );
        }
    }

    // Replicas that export nothing because they are down must not vanish from the overview.
    for (title, expected) in [("Replicas not serving", "3"), ("Leader", "0")] {
        let target = &panels.iter().find(|panel| panel["title"] == title).unwrap()["targets"][0];
        let query = target["expr"].as_str().unwrap().replace("$job", "skink-high");
        let value = || prometheus.get("query", "query", &query)["result"][0]["value"][1].take();
        wait_until(title, || value() == expected, || value().to_string());
    }
}
