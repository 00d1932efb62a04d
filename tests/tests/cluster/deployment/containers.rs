//! The image and the Compose file, used as `docs/guide/containers.md` describes. No container engine is involved.

use super::engine::{Container, Engine, Options};
use super::{PASSWORD, assert_present, insist};
use crate::applications::writer::{Library, Settings, Writer};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use redis::Commands;
use rustix::process::Signal;
use serde_json::{Value, json};
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::server::run;
use skink_tests::{Watchdog, Wire, tools};
use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

const COMPOSE_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../shell/packaging/compose.yml");
const VOLUME: &str = "/var/lib/skink";

/// Returns the HTTP status of the console's data, for a browser on the host.
fn console_status(port: u16, password: &str) -> String {
    let login = STANDARD.encode(format!("default:{password}"));
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let request = format!("GET /api/status HTTP/1.0\r\nHost: localhost:{port}\r\nAuthorization: Basic {login}\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.split(' ').nth(1).unwrap().into()
}

/// Returns the options of a single server, with a named volume and both ports published.
fn single_server(engine: &Engine, environment: &[&str]) -> Options {
    Options {
        address: 1,
        environment: ["SKINK_SEGMENTS=4"].iter().chain(environment).map(ToString::to_string).collect(),
        volumes: vec![(engine.volume("skink", VOLUME), VOLUME.into(), false)],
        ports: [7379, 9379].map(|port| (([127, 0, 0, 1], port).into(), port)).into(),
        ..Options::default()
    }
}

#[test]
#[ignore = "needs root and iproute2 for namespaces"]
fn image_serves_on_a_published_port() {
    let _watchdog = Watchdog::minutes(5, "image_serves_on_a_published_port");
    let engine = Engine::enter("image");
    let container = engine.run(&single_server(&engine, &[&format!("SKINK_PASSWORD={PASSWORD}")]));
    container.wait_until_healthy();
    assert!(Wire::connect("127.0.0.1:7379").say("GET k").starts_with("-NOAUTH"));
    insist("127.0.0.1:7379", |connection| connection.set("k", "k"));
    assert_eq!([console_status(9379, PASSWORD), console_status(9379, "wrong")], ["200", "401"]);
    // Another password for one command is not the server's, and the server can still reload its own.
    assert!(!container.exec(&["env", "SKINK_PASSWORD=another", "skink", "shell", "-c", "PING"]).0);
    assert_eq!(container.exec(&["skink", "shell", "-c", "ACL LOAD"]), (true, "OK".into()));
    assert_eq!(container.exec(&["skink", "shell", "-c", "EXISTS k"]), (true, "1".into()));
    container.signal(Signal::TERM);
    assert_eq!(container.wait(), 0);
    drop(container);

    let secrets = engine.volume("secrets", "/etc/secrets");
    fs::write(secrets.join("skink"), PASSWORD).unwrap();
    let mut options = single_server(&engine, &["SKINK_PASSWORD_FILE=/etc/secrets/skink"]);
    options.volumes.push((secrets, "/etc/secrets".into(), true));
    let container = engine.run(&options);
    container.wait_until_healthy();
    assert_present("127.0.0.1:7379", &["k".into()], str::to_string);
    drop(container);

    // A command of one's own gets no defaults from the image, and so needs no password.
    let mut options = single_server(&engine, &[]);
    options.command = vec!["serve".into(), format!("--data={VOLUME}/data")];
    let container = engine.run(&options);
    let read = || container.exec(&["skink", "shell", "-c", "EXISTS k"]).1;
    wait_until("the key", || read() == "1", read);
    assert!(container.health().0 && TcpStream::connect("10.0.0.1:7379").is_err());
}

#[test]
#[ignore = "needs root and iproute2 for namespaces"]
fn image_says_what_it_lacks() {
    let _watchdog = Watchdog::minutes(5, "image_says_what_it_lacks");
    let engine = Engine::enter("lacks");
    let mut foreign_volume = single_server(&engine, &[&format!("SKINK_PASSWORD={PASSWORD}")]);
    foreign_volume.volumes[0].0 = engine.volume("of-root", "/elsewhere");
    for (options, advice) in [
        (single_server(&engine, &[]), "-e SKINK_PASSWORD=PASSWORD"),
        (single_server(&engine, &["SKINK_PASSWORD="]), "-e SKINK_PASSWORD_FILE="),
        (single_server(&engine, &["SKINK_PASSWORD=secret"]), "SKINK_PASSWORD has 6 characters, but needs at least 16"),
        (foreign_volume, "chown -R 7379 DIRECTORY"),
    ] {
        let container = engine.run(&options);
        assert!(container.wait() == 2 && container.log().contains(advice), "{advice}");
    }
}

/// The Compose file's services, and the replicas that are running.
struct Project {
    /// The output of `docker-compose config`, which has validated the file and filled in its variables.
    services: Value,
    /// For each replica, its container and the last number of its address.
    running: BTreeMap<usize, (Container, usize)>,
    engine: Engine,
}

impl Project {
    fn load(test: &str, password: &str) -> Project {
        let (password, bucket) = (format!("SKINK_PASSWORD={password}"), "RESTIC_REPOSITORY=/var/lib/skink/bucket");
        let config = [&password, bucket, "docker-compose", "-f", COMPOSE_FILE, "config", "--format", "json"];
        let services = serde_json::from_str::<Value>(&tools::run("env", &config, "")).unwrap()["services"].take();
        Project { services, running: BTreeMap::new(), engine: Engine::enter(test) }
    }

    fn options(&self, service: &str, address: usize) -> Options {
        let service = &self.services[service];
        let list = |key: &str| service[key].as_array().into_iter().flatten();
        let text = |value: &Value| value.as_str().unwrap().to_string();
        let variables = service["environment"].as_object().into_iter().flatten();
        let volume = |mount: &Value| {
            let target = text(&mount["target"]);
            (self.engine.volume(&text(&mount["source"]), &target), target, mount["read_only"] == true)
        };
        let port = |port: &Value| {
            assert_eq!(port["host_ip"], "127.0.0.1");
            let public = format!("127.0.0.1:{}", text(&port["published"]));
            (public.parse().unwrap(), port["target"].as_u64().unwrap().try_into().unwrap())
        };
        Options {
            address,
            user: service["user"].as_str().map(String::from),
            entrypoint: list("entrypoint").map(text).collect(),
            command: list("command").map(text).collect(),
            environment: variables.map(|(name, value)| format!("{name}={}", text(value))).collect(),
            volumes: list("volumes").map(volume).collect(),
            ports: list("ports").map(port).collect(),
        }
    }

    /// Returns the host's port for one of a replica's ports.
    fn published(&self, replica: usize, port: u16) -> u16 {
        let ports = self.options(&format!("skink-{replica}"), 0).ports;
        ports.iter().find(|(_, private)| *private == port).unwrap().0.port()
    }

    /// Gives names to the running containers only.
    fn update_names(&self) {
        let mut names = Vec::new();
        for (replica, (_, address)) in &self.running {
            let service = format!("skink-{replica}");
            let aliases = self.services[&service]["networks"]["default"]["aliases"].as_array().unwrap();
            names.extend(aliases.iter().map(|alias| (alias.as_str().unwrap().to_string(), *address)));
            names.push((service, *address));
        }
        self.engine.set_names(&names);
    }

    /// Runs the services on which a replica depends to their end, and then starts it.
    fn start(&mut self, replica: usize, address: usize) {
        let service = format!("skink-{replica}");
        for (dependency, terms) in self.services[&service]["depends_on"].as_object().unwrap() {
            assert_eq!(terms["condition"], "service_completed_successfully");
            let container = self.engine.run(&self.options(dependency, address));
            assert_eq!(container.wait(), 0, "{}", container.log());
        }
        self.running.insert(replica, (self.engine.run(&self.options(&service, address)), address));
        self.update_names();
    }

    /// Removes a replica's container, and returns its address.
    fn remove(&mut self, replica: usize, signal: Signal) -> usize {
        let (container, address) = self.running.remove(&replica).unwrap();
        container.signal(signal);
        assert!(container.wait() == 0 || signal == Signal::KILL);
        self.update_names();
        address
    }

    fn container(&self, replica: usize) -> &Container {
        &self.running[&replica].0
    }

    fn wait_until_healthy(&self) {
        self.running.values().for_each(|(container, _)| container.wait_until_healthy());
    }

    /// Connects from the host. It waits for a quorum, because a replica without one closes its connections.
    fn wire(&self, replica: usize) -> Wire {
        let address = format!("127.0.0.1:{}", self.published(replica, 7379));
        insist(&address, |connection| connection.set("k", "k"));
        let mut wire = Wire::connect(&address);
        wire.exchange(&format!("AUTH {PASSWORD}"), "+OK");
        wire
    }

    /// Returns the address that replica 1's sentinel gives for the master.
    fn master(&self) -> String {
        let question = ["redis-cli", "-p", "27379", "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "skink"];
        let ask = || self.container(1).exec(&question).1.replace('\n', ":");
        let mut answer = ask();
        // There may be none during an election.
        while answer.is_empty() {
            answer = ask();
        }
        answer
    }
}

#[test]
#[ignore = "needs root and iproute2 for namespaces, docker-compose, redis-cli, pip and npm"]
fn compose_cluster_fails_over_for_redis_py_and_ioredis() {
    let _watchdog = Watchdog::minutes(10, "compose_cluster_fails_over_for_redis_py_and_ioredis");
    // Install the libraries while this thread still has the machine's network.
    drop((tools::python_with_redis_py(), tools::node_with_redis_clients()));
    let mut project = Project::load("compose", PASSWORD);

    // At the first start, the peers' names do not resolve yet.
    project.start(1, 1);
    let first = project.container(1);
    wait_until("a failed lookup", || first.log().contains("cannot be looked up"), || first.log());
    assert!(!first.health().0);
    others(1).into_iter().for_each(|replica| project.start(replica, replica));
    project.wait_until_healthy();
    for replica in REPLICAS {
        assert_eq!(console_status(project.published(replica, 9379), PASSWORD), "200");
        assert_eq!(project.container(replica).exec(&["ls", "/etc/skink/tls"]), (true, "ca.pem\nreplica-1.pem".into()));
    }

    // The one user has all permissions, and so those with which the job libraries are tested.
    assert!(project.wire(1).say("ACL LIST").contains(" ~* &* +@all\\r"));

    // Applications on the host follow the sentinels when the master is killed.
    let sentinels = REPLICAS.map(|replica| json!({"host": "127.0.0.1", "port": project.published(replica, 27379)}));
    let site = json!({"sentinels": sentinels, "password": PASSWORD});
    let mut writers = [Library::RedisPy, Library::Ioredis].map(|it| Writer::start(it, Settings::Guide, &site));
    writers.iter_mut().for_each(|writer| writer.wait_for_new_writes(&mut project.wire(1)));
    let address = project.master();
    let is_master = |replica: &usize| address == format!("127.0.0.1:{}", project.published(*replica, 7379));
    let master = REPLICAS.into_iter().find(is_master).unwrap();
    let (second, third) = (others(master)[0], others(master)[1]);
    let freed = project.remove(master, Signal::KILL);
    writers.iter_mut().for_each(|writer| writer.wait_for_new_writes(&mut project.wire(third)));
    let through_alias = project.container(third).exec(&["skink", "shell", "--connect", "skink:7379", "-c", "PING"]);
    assert_eq!(through_alias, (true, "PONG".into()));

    // Two containers are created again with each other's addresses, while the third remembers the old ones.
    let also_freed = project.remove(second, Signal::TERM);
    project.start(master, also_freed);
    project.start(second, freed);
    project.wait_until_healthy();
    writers.iter_mut().for_each(|writer| writer.wait_for_new_writes(&mut project.wire(master)));

    // After `down`, the file is edited for Sentinel clients in containers, and `up` gives all replicas new addresses.
    let addresses = REPLICAS.map(|replica| project.remove(replica, Signal::TERM));
    for replica in REPLICAS {
        let variables = project.services[format!("skink-{replica}")]["environment"].as_object_mut().unwrap();
        variables.retain(|name, _| !name.ends_with("ADVERTISE"));
        project.start(replica, addresses[replica % 3]);
    }
    project.wait_until_healthy();
    writers.into_iter().for_each(|writer| writer.stop_and_check(&mut project.wire(1)));
    let address = project.master();
    assert!(address.starts_with("skink-"), "{address}");
    let through_sentinel = project.container(2).exec(&["skink", "shell", "--connect", &address, "-c", "PING"]);
    assert_eq!(through_sentinel, (true, "PONG".into()));

    // Without its password, the cluster does not switch to users that its applications lack.
    project.services["certificates"]["environment"]["SKINK_PASSWORD"] = "".into();
    let preparation = project.engine.run(&project.options("certificates", 1));
    assert!(preparation.wait() == 2 && preparation.log().contains("was started with SKINK_PASSWORD"));
}

#[test]
#[ignore = "needs root and iproute2 for namespaces, docker-compose and restic"]
fn compose_cluster_has_users_tls_and_backups() {
    let _watchdog = Watchdog::minutes(10, "compose_cluster_has_users_tls_and_backups");
    let mut project = Project::load("users", "");
    REPLICAS.into_iter().for_each(|replica| project.start(replica, replica));
    project.wait_until_healthy();
    let first = project.container(1);
    let files = "admin.password backup.password ca.pem replica-1.pem server.pem users.acl".replace(' ', "\n");
    assert_eq!(first.exec(&["ls", "/etc/skink/tls"]), (true, files));
    assert_eq!(first.exec(&["skink", "shell", "-c", "ACL WHOAMI"]), (true, "admin".into()));

    // An application on the host has only the folder `secrets`.
    let secret = |name: &str| project.engine.volume("secrets", "").join(name).display().to_string();
    let (password, ca) = (secret("app.password"), secret("ca.pem"));
    let set = ["shell", "--connect=127.0.0.1:7479", "--user=app", "--password-file", &password, "-c", "SET k v"];
    assert_ne!(run(set).code, Some(0));
    let set = || run([&set[..], &["--tls-ca", &ca]].concat());
    wait_until("a write", || set().code == Some(0), || set().text);

    // The service shares the third replica's address, since the network has no other.
    let backups = project.engine.run(&project.options("backup", 3));
    let is_done = || project.running.values().any(|(it, _)| it.log().contains("finished with its command"));
    wait_until("an uploaded backup", is_done, || backups.log());
    assert!(project.engine.volume("upload", "").join("work/tested").exists());
}
