//! The slow log, the request statistics of `INFO`, and the programs that read them.

use super::text;
use crate::access::monitoring::{get, metrics_address};
use skink_tests::cluster::{others, wait_until};
use skink_tests::wire::{pipeline, request};
use skink_tests::{Cluster, Server, Watchdog, tools};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// ID, time, microseconds, arguments, client address and client name.
type SlowEntry = (u64, u64, u64, Vec<String>, String, String);

fn slow_log(server: &Server) -> Vec<SlowEntry> {
    redis::cmd("SLOWLOG").arg("GET").arg(-1).query(&mut server.connect()).unwrap()
}

/// Runs for `ARGV[1]` milliseconds.
const BUSY: &str = "#!lua\n--[[\n  Keeps busy\n]]
    local function now() local time = redis.call('TIME') return time[1] * 1000 + time[2] / 1000 end
    local deadline = now() + ARGV[1] + 2
    while now() < deadline do end";

fn show(server: &Server, topic: &str) -> Vec<Vec<String>> {
    let rows: Vec<_> = redis::cmd("STATEMENT").arg(format!("SHOW {topic}")).query(&mut server.connect()).unwrap();
    rows[1..].to_vec()
}

/// Returns the own time and the wait of the request that starts with `command`, in milliseconds.
fn times(server: &Server, command: &str) -> (f64, f64) {
    let rows = show(server, "SLOWLOG");
    let row = rows.iter().find(|row| row[4].starts_with(command)).unwrap_or_else(|| panic!("{command}: {rows:?}"));
    (row[1].parse().unwrap(), row[2].parse().unwrap())
}

#[test]
fn slow_script_is_not_displaced_by_the_requests_that_it_delays() {
    let _watchdog = Watchdog::minutes(5, "slow_script_is_not_displaced_by_the_requests_that_it_delays");
    let cluster = Cluster::start(&[]);
    let server = cluster.server(cluster.follower());
    let mut wire = server.wire();
    wire.exchange("CLIENT SETNAME ann; CONFIG SET slowlog-log-slower-than 300000", "+OK; +OK");
    wire.insist(&[b"EVAL", BUSY.as_bytes(), b"0", b"300"]);
    // Enough delayed requests to fill the log.
    wire.send(&[request(&[b"EVAL", BUSY.as_bytes(), b"0", b"400"]), pipeline(&["INCR n"; 300])].concat());
    (0..=300).for_each(|_| drop(wire.reply()));
    let log = slow_log(server);
    let (_, time, us, _, address, name) = log.iter().find(|entry| entry.3.last().unwrap() == "300").unwrap();
    assert!(*time > 1_700_000_000 && *us >= 300_000, "{log:?}");
    assert_eq!((address, name.as_str()), (&wire.stream().local_addr().unwrap().to_string(), "ann"));
    assert!(times(server, "EVAL").0 >= 300.0);
    assert!(log.len() < 100, "waiting is not slow: {log:?}");
}

#[test]
fn show_scripts_counts_calls_and_aborts_and_includes_a_running_script() {
    let _watchdog = Watchdog::minutes(5, "show_scripts_counts_calls_and_aborts_and_includes_a_running_script");
    let server = Server::start(&["--script-timeout-ms", "120000"]);
    let (mut wire, mut admin) = (server.wire(), server.wire());
    let row = |first_line: &str| show(&server, "SCRIPTS").into_iter().find(|row| row[5] == first_line);
    let figures = |first_line| [1, 2, 3, 4].map(|column| row(first_line).unwrap()[column].parse::<f64>().unwrap());
    wire.call(&[b"SCRIPT", b"LOAD", BUSY.as_bytes()]);
    assert_eq!(figures("Keeps busy"), [0.0; 4]);
    let sha = row("Keeps busy").unwrap().remove(0);
    assert_eq!(text(&mut admin, &format!("SCRIPT SHOW {sha}")), BUSY);
    wire.exchange(&format!("MULTI; EVALSHA {sha} 0 20; EVALSHA {sha} 0 40; EXEC"), "+OK; +QUEUED; +QUEUED; *2");
    let [calls, own_ms, longest_ms, aborts] = figures("Keeps busy");
    assert!((calls, aborts) == (2.0, 0.0) && longest_ms >= 40.0 && own_ms >= longest_ms + 20.0);

    // The state never has this script, because it is aborted.
    let endless = "while true do end";
    wire.send(&request(&[b"EVAL", endless.as_bytes(), b"0"]));
    let scripts = || format!("{:?}", show(&server, "SCRIPTS"));
    wait_until("the running script", || row(endless).is_some() && figures(endless)[2] >= 100.0, scripts);
    admin.exchange("SCRIPT KILL", "+OK");
    wire.exchange("EVAL return(1) 0", "-ERR Script killed; :1");
    wait_until("one aborted call", || matches!(figures(endless), [1.0, _, _, 1.0]), scripts);
    assert_eq!(text(&mut admin, &format!("SCRIPT SHOW {}", row(endless).unwrap()[0])), endless);
    assert!(times(&server, "EVAL while").0 >= 100.0);
    admin.exchange("CONFIG RESETSTAT", "+OK");
    assert_eq!(figures("Keeps busy"), [0.0; 4]);
    admin.exchange("EVAL return(1) 0; SCRIPT FLUSH", ":1; +OK");
    assert_eq!(scripts(), "[]");
}

#[test]
fn slow_log_has_the_own_time_of_reads_writes_and_ranges() {
    let _watchdog = Watchdog::minutes(5, "slow_log_has_the_own_time_of_reads_writes_and_ranges");
    let (cluster, standalone) = (Cluster::start(&["--workers", "2"]), Server::start(&["--workers", "1"]));
    for server in [cluster.server(cluster.follower()), &standalone] {
        let mut wire = server.wire();
        wire.insist_on(&format!("SADD set {}", Vec::from_iter((0..10_000).map(|number| number.to_string())).join(" ")));
        wire.say("CONFIG SET slowlog-log-slower-than 0");
        wire.insist_on("SORT set STORE list");
        // These execute as a group.
        wire.exchange("RPUSH list a; LTRIM list 0 5000; RPUSH list b", ":; +OK; :");
        assert!(times(server, "LTRIM").0 > 0.0);
        for line in ["SMEMBERS set", "ZUNIONSTORE copy 1 set", "ZREMRANGEBYRANK copy 0 2000", "KEYS *", "FLUSHDB"] {
            wire.insist_on(line);
            assert!(times(server, line).0 > 0.0, "{line}");
        }
        wire.insist_on("SET k v");
        assert_eq!(times(server, "SET").0, 0.0, "the WAL and the quorum count as waiting");
    }
}

#[test]
fn slow_log_shows_waiting_until_it_is_disabled() {
    let _watchdog = Watchdog::minutes(5, "slow_log_shows_waiting_until_it_is_disabled");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    wire.say("WAIT 1 300");
    assert!(times(&server, "WAIT 1 300").1 >= 300.0);
    wire.say("CONFIG SET slowlog-log-slower-than -1");
    wire.say("SLOWLOG RESET");
    wire.say("WAIT 1 20");
    assert_eq!(wire.say("SLOWLOG LEN"), ":0\\r\\n");
    assert!(show(&server, "SLOWLOG").is_empty());
}

#[test]
fn slow_log_is_bounded_and_holds_no_passwords() {
    let _watchdog = Watchdog::minutes(5, "slow_log_is_bounded_and_holds_no_passwords");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    wire.say("CONFIG SET slowlog-log-slower-than 0");
    let (long, many) = (format!("SET k {}", "v".repeat(200)), format!("DEL{}", " k".repeat(40)));
    let lines = [&long, "AUTH secret", "HELLO 2 AUTH default secret", "CONFIG SET requirepass secret", &many, "GET k"];
    wire.send(&pipeline(&lines));
    lines.iter().for_each(|_| drop(wire.reply()));
    let own = wire.stream().local_addr().unwrap().to_string();
    let log: Vec<_> = slow_log(&server).iter().filter(|it| it.4 == own).map(|it| it.3.join(" ")).collect();
    let expected = [
        "GET k".to_string(),
        format!("DEL{} ... (10 more arguments)", " k".repeat(30)),
        "CONFIG SET requirepass (redacted)".to_string(),
        format!("HELLO{}", " (redacted)".repeat(4)),
        "AUTH (redacted)".to_string(),
        format!("SET k {}... (72 more bytes)", "v".repeat(128)),
    ];
    assert_eq!(log[..6], expected);
    wire.say("CONFIG SET slowlog-max-len 2");
    assert_eq!(wire.say("SLOWLOG LEN"), ":2\\r\\n");
}

#[test]
fn info_counts_requests_exactly() {
    let _watchdog = Watchdog::minutes(5, "info_counts_requests_exactly");
    let server = Server::start(&["--io-threads", "2", "--metrics-listen", "127.0.0.1:0"]);
    let lines = [
        "SET k v",
        "GET k",
        "INCR k",
        "GET none",
        "NONSENSE",
        "MGET k none k",
        "KEYS *",
        "MULTI",
        "GETDEL none",
        "TTL k",
        "EXEC",
        "EXPIRE k x",
    ];
    let (mut wires, requests) = ([server.wire(), server.wire()], pipeline(&lines));
    let mut received = 0;
    // One connection pipelines, so that its reads go through the log, and the other does not.
    wires[0].send(&requests);
    for line in lines {
        received += wires[0].reply().len();
        wires[1].send(&pipeline(&[line]));
        received += wires[1].reply().len();
    }
    let metrics = || get(&metrics_address(&server.log()).unwrap(), "GET", "/metrics").1;
    // Sent bytes are counted after the client can have them.
    wait_until("the sent bytes", || metrics().contains(&format!("skink_sent_bytes_total {received}\n")), metrics);
    let info = text(&mut wires[0], "INFO all");
    let input = 2 * requests.len() + pipeline(&["INFO all"]).len();
    let expected = format!(
        "total_net_input_bytes:{input}\r total_net_output_bytes:{received}\r total_commands_processed:25\r \
         keyspace_hits:6\r keyspace_misses:6\r total_error_replies:6\r errorstat_ERR:count=6\r cmdstat_get:calls=4, \
         cmdstat_keys:calls=2, cmdstat_exec:calls=2,"
    );
    expected.split(' ').for_each(|field| assert!(info.contains(field), "{field} in {info}"));
    let line = |start| info.lines().find(|line| line.starts_with(start)).unwrap();
    assert!(line("cmdstat_incr:").ends_with("failed_calls=2") && line("cmdstat_set:").ends_with("failed_calls=0"));
    assert!(!text(&mut wires[0], "INFO").contains("cmdstat_"));

    assert_eq!(wires[1].say("CONFIG RESETSTAT"), "+OK\\r\\n");
    let info = text(&mut wires[0], "INFO all");
    assert!(info.contains("keyspace_hits:0\r") && !info.contains("cmdstat_get") && !info.contains("errorstat_"));
    let metrics = metrics();
    for sample in ["keyspace_hits_total 6", "read_seconds_count 8", "write_seconds_count 6"] {
        assert!(metrics.contains(&format!("\nskink_{sample}\n")), "{sample} in {metrics}");
    }
    wires[0].say("SET short v PX 1");
    server.wait_for_info("expired_keys", |expired| expired == 1);
}

#[test]
fn wait_for_a_quorum_is_slow_and_an_election_is_counted() {
    let _watchdog = Watchdog::minutes(5, "wait_for_a_quorum_is_slow_and_an_election_is_counted");
    let mut cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    let (observer, other) = (others(leader)[0], others(leader)[1]);
    let mut wire = cluster.wire(observer);
    wire.insist_on("SET k first");
    let changes = cluster.server(observer).info("leader_changes");
    cluster.server(other).pause();
    cluster.kill9(leader);
    let id = wire.say("CLIENT ID").replace(|character: char| !character.is_ascii_digit(), "");
    wire.send(&pipeline(&["SET k second"]));
    let line = || text(&mut cluster.wire(observer), &format!("CLIENT LIST ID {id}"));
    wait_until("the write to start", || line().contains(" cmd=set "), line);
    std::thread::sleep(Duration::from_millis(300));
    cluster.server(other).resume();
    wire.reply();
    assert!(times(cluster.server(observer), "SET k second").1 >= 300.0);
    cluster.server(observer).wait_for_info("leader_changes", |count| count > changes);
}

struct Exporter(Child);

impl Drop for Exporter {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs promtool and prometheus-redis-exporter"]
fn prometheus_tools_read_the_server() {
    let _watchdog = Watchdog::minutes(5, "prometheus_tools_read_the_server");
    let server = Server::start(&["--metrics-listen", "127.0.0.1:0"]);
    let mut wire = server.wire();
    for line in ["CONFIG SET slowlog-log-slower-than 0", "SET k v", "GET k", "GET none", "INCR k"] {
        wire.say(line);
    }
    let metrics = get(&metrics_address(&server.log()).unwrap(), "GET", "/metrics").1;
    assert_eq!(tools::run("promtool", &["check", "metrics"], &metrics), "");

    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let mut command = Command::new("prometheus-redis-exporter");
    command.args(["-redis.addr", server.address(), "-web.listen-address", &address, "-export-client-list"]);
    let _exporter = Exporter(command.stderr(Stdio::null()).spawn().expect("the exporter is installed"));
    wait_until("the exporter", || TcpStream::connect(&address).is_ok(), String::new);
    // Unlike HTTP/1.1, this closes the connection and does not split the body into chunks.
    let mut scrape = skink_tests::Wire::connect(&address);
    scrape.send(b"GET /metrics HTTP/1.0\r\n\r\n");
    let exported = String::from_utf8(scrape.rest()).unwrap();
    for sample in [
        "up 1\n",
        "commands_total{cmd=\"get\"} 2\n",
        "commands_failed_calls_total{cmd=\"incr\"} 1\n",
        "keyspace_hits_total 1\n",
        "keyspace_misses_total 1\n",
        "expired_keys_total 0\n",
        "db_keys{db=\"db0\"} 1\n",
        "errors_total{err=\"ERR\"} ",
        "net_input_bytes_total ",
        "net_output_bytes_total ",
        "cpu_user_seconds_total ",
        "slowlog_length ",
        "connected_clients_details{",
    ] {
        assert!(exported.contains(&format!("\nredis_{sample}")), "{sample} in {exported}");
    }
}
