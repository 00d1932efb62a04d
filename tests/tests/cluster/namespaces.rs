//! Replicas in network namespaces whose links go down. Unlike a closed connection, this is silent, and TCP retransmits
//! with increasing back-off.

use crate::SMALL;
use rustix::process::{Pid, Signal, kill_process};
use skink_tests::cluster::{REPLICAS, others, wait_until};
use skink_tests::{Watchdog, binary};
use std::fs::File;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// Runs `ip`.
pub fn ip(line: &str) -> Result<(), String> {
    let output = Command::new("ip").args(line.split(' ')).output().map_err(|error| format!("ip: {error}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(format!("ip {line}: {}", said.trim())) }
}

/// One namespace per replica, and namespace 0 with a bridge between them. They are deleted on drop.
pub struct Namespaces {
    name: String,
}

impl Namespaces {
    /// Creates the namespaces for `test`. Panics if the machine forbids that.
    pub fn of_test(test: &str) -> Namespaces {
        Namespaces::new(test).expect("cannot create network namespaces")
    }

    fn new(test: &str) -> Result<Namespaces, String> {
        let made = Namespaces { name: format!("skink-{test}-{}", std::process::id()) };
        let hub = made.of(0);
        ip(&format!("netns add {hub}"))?;
        ip(&format!("-n {hub} link add bridge type bridge"))?;
        ip(&format!("-n {hub} link set bridge up"))?;
        for replica in REPLICAS {
            let own = made.of(replica);
            ip(&format!("netns add {own}"))?;
            ip(&format!("-n {own} link set lo up"))?;
            ip(&format!("-n {own} link add net type veth peer name to{replica} netns {hub}"))?;
            ip(&format!("-n {own} addr add 10.0.0.{replica}/24 dev net"))?;
            ip(&format!("-n {own} link set net up"))?;
            ip(&format!("-n {hub} link set to{replica} master bridge up"))?;
        }
        // A container may forbid this even if it allows all of the above.
        ip(&format!("netns exec {hub} true"))?;
        Ok(made)
    }

    /// Returns the name of a namespace.
    pub fn of(&self, replica: usize) -> String {
        format!("{}-{replica}", self.name)
    }

    /// Sets a replica's link `up` or `down`.
    fn set_link(&self, replica: usize, state: &str) {
        ip(&format!("-n {} link set to{replica} {state}", self.of(0))).unwrap();
    }

    /// Returns a command prefix that runs a program in a replica's namespace.
    pub fn command(&self, replica: usize) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.of(replica)]).stdin(Stdio::null());
        command
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for replica in 0..=REPLICAS.len() {
            let _ = ip(&format!("netns del {}", self.of(replica)));
        }
    }
}

/// Three replicas in the namespaces, which are killed on drop.
struct Replicas {
    processes: Vec<Child>,
    namespaces: Namespaces,
    folder: TempDir,
    _certificates: skink_tests::Certificates,
}

impl Replicas {
    fn start(namespaces: Namespaces) -> Replicas {
        let folder = tempfile::tempdir().unwrap();
        let certificates = skink_tests::Certificates::create();
        let members = REPLICAS.map(|replica| format!("{replica}=10.0.0.{replica}:7380")).join(",");
        let start = |replica: usize| {
            let data = folder.path().join(format!("data-{replica}"));
            let mut command = namespaces.command(replica);
            command.arg(binary::skink()).arg("serve").arg("--data").arg(&data).args(certificates.peer_options(replica));
            command.args(["--listen", "127.0.0.1:7379", "--replica", &replica.to_string(), "--cluster", &members]);
            command.args(SMALL).args(["--request-timeout-ms", "700"]).stdout(Stdio::null());
            command.stderr(File::create(data.with_extension("log")).unwrap()).spawn().unwrap()
        };
        let processes = REPLICAS.map(start).into();
        Replicas { processes, namespaces, folder, _certificates: certificates }
    }

    fn log(&self, replica: usize) -> String {
        std::fs::read_to_string(self.folder.path().join(format!("data-{replica}.log"))).unwrap()
    }

    /// Sends a command to a replica with redis-cli, and returns the reply.
    fn say(&self, replica: usize, words: &str) -> String {
        let mut command = self.namespaces.command(replica);
        let output = command.args(["redis-cli", "-p", "7379"]).args(words.split(' ')).output().unwrap();
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn wait_for(&self, replica: usize, words: &str, reply: &str) {
        let is_so = || self.say(replica, words) == reply;
        wait_until(words, is_so, || format!("{}; its log:\n{}", self.say(replica, words), self.log(replica)));
    }

    /// Returns the leader according to `replica`.
    fn leader(&self, replica: usize) -> usize {
        let seen =
            || self.say(replica, "INFO all").lines().find_map(|line| line.strip_prefix("leader_id:")?.parse().ok());
        wait_until("a leader", || seen().is_some_and(|leader: usize| leader > 0), || self.log(replica));
        seen().unwrap()
    }
}

impl Drop for Replicas {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}

#[test]
#[ignore = "needs root and iproute2 for network namespaces, and redis-cli"]
fn link_failure_causes_no_stale_reads() {
    let _watchdog = Watchdog::minutes(5, "link_failure_causes_no_stale_reads");
    let namespaces = Namespaces::of_test("links");
    let mut replicas = Replicas::start(namespaces);
    replicas.wait_for(1, "SET k 0", "OK");
    for round in 1..=4 {
        // Disconnect the leader in every second round.
        let leader = replicas.leader(1 + round % 3);
        let away = if round % 2 == 0 { leader } else { leader % 3 + 1 };
        replicas.wait_for(away, "GET k", &(round - 1).to_string());
        replicas.namespaces.set_link(away, "down");
        replicas.wait_for(others(away)[0], &format!("SET k {round}"), "OK");
        let reply = replicas.say(away, "GET k");
        assert!(reply.starts_with("CLUSTERDOWN"), "{reply}; its log:\n{}", replicas.log(away));
        replicas.namespaces.set_link(away, "up");
        replicas.wait_for(away, "GET k", &round.to_string());
        replicas.wait_for(away, &format!("SET at/{away} {round}"), "OK");
    }
    for process in &replicas.processes {
        kill_process(Pid::from_child(process), Signal::TERM).unwrap();
    }
    for process in &mut replicas.processes {
        assert!(process.wait().unwrap().success());
    }
}

#[test]
#[ignore = "needs root and iproute2 for network namespaces"]
fn remote_clients_need_password_and_tls() {
    let _watchdog = Watchdog::minutes(5, "remote_clients_need_password_and_tls");
    let namespaces = Namespaces::of_test("clients");
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_string()
    };
    let made = rcgen::generate_simple_self_signed(["10.0.0.1".to_string()]).unwrap();
    let passwords = file("passwords", "the password of tests");
    let both = file("certificate", &format!("{}{}", made.cert.pem(), made.signing_key.serialize_pem()));
    let log = file("log", "");
    let mut command = namespaces.command(1);
    command.arg(binary::skink()).args(["serve", "--listen", "0.0.0.0:7379", "--tls-cert", &both, "--data"]);
    command.arg(folder.path().join("data")).args(["--password-file", &passwords]).stdout(Stdio::null());
    let mut server = command.stderr(File::create(&log).unwrap()).spawn().unwrap();
    let say = |from: usize, access: &[&str]| {
        let mut command = namespaces.command(from);
        command.arg(binary::skink()).args(["shell", "--connect", "10.0.0.1:7379", "-c", "INCR k"]).args(access);
        let output = command.output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let access = ["--password-file", &passwords, "--tls-ca", &both];
    wait_until("an answer in TLS", || say(2, &access) == "1\n", || say(2, &access));
    let refused = say(2, &access[..2]);
    assert!(refused.contains("ERR this server requires TLS for remote clients"), "{refused}");
    assert_eq!(say(1, &access[..2]), "2\n", "the machine's own address counts as local");
    let unknown = say(2, &access[2..]);
    assert!(unknown.contains("10.0.0.1:7379 needs a password"), "{unknown}");
    let _ = server.kill().and_then(|()| server.wait());
}
