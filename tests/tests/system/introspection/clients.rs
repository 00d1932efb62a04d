//! `CLIENT LIST`, `CLIENT INFO` and `CLIENT KILL`.

use super::text;
use skink_tests::cluster::wait_until;
use skink_tests::wire::pipeline;
use skink_tests::{Server, Watchdog, Wire, tools};

fn field(line: &str, name: &str) -> String {
    let value = line.split_whitespace().find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    value.unwrap_or_else(|| panic!("no {name} in {line}")).to_string()
}

/// Connects, and returns a field of the connection's `CLIENT INFO`.
fn connect(server: &Server, name: &str) -> (Wire, String) {
    let mut wire = server.wire();
    let value = field(&text(&mut wire, "CLIENT INFO"), name);
    (wire, value)
}

#[test]
fn list_describes_connections_of_all_threads() {
    let _watchdog = Watchdog::minutes(5, "list_describes_connections_of_all_threads");
    let server = Server::start(&["--io-threads", "2"]);
    let [(mut first, first_id), (mut second, second_id)] = [(); 2].map(|()| connect(&server, "id"));
    for line in ["HELLO 3 SETNAME ann", "CLIENT SETINFO LIB-NAME lib", "CLIENT SETINFO LIB-VER 1.2", "MULTI", "GET k"] {
        second.say(line);
    }
    first.say(&format!("CLIENT SETNAME {}", "n".repeat(100_000)));
    let list = text(&mut first, "CLIENT LIST");
    let [own, other] = list.lines().collect::<Vec<_>>()[..] else { panic!("{list}") };
    let values = |line, names: &str| names.split(' ').map(|name| field(line, name)).collect::<Vec<_>>().join(" ");
    assert_eq!(values(own, "id cmd flags multi resp user"), format!("{first_id} client|list N -1 2 default"));
    assert_eq!(field(own, "name").len(), 256);
    assert_eq!(values(other, "name lib-name lib-ver cmd flags multi resp"), "ann lib 1.2 get x 1 3");
    let address = second.stream().local_addr().unwrap();
    assert_eq!(values(other, "addr laddr"), format!("{address} {}", server.address()));
    assert_eq!(field(&text(&mut first, &format!("CLIENT LIST ID 999 {second_id}")), "id"), second_id);
    assert_eq!(text(&mut first, "CLIENT LIST TYPE normal").lines().count(), 2);
    assert_eq!(text(&mut first, "CLIENT LIST TYPE pubsub"), "");
    second.say("RESET");
    assert_eq!(field(&text(&mut second, "CLIENT INFO"), "name"), "");
    drop((first, second));
    let list = || text(&mut server.wire(), "CLIENT LIST");
    wait_until("closed connections to leave the list", || list().lines().count() == 1, list);
}

#[test]
fn kill_closes_idle_and_blocked_connections() {
    let _watchdog = Watchdog::minutes(5, "kill_closes_idle_and_blocked_connections");
    let server = Server::start(&["--io-threads", "2"]);
    let mut killer = server.wire();
    for (name, form, reply) in [("id", "ID ", ":1"), ("addr", "ADDR ", ":1"), ("addr", "", "+OK")] {
        let (mut victim, value) = connect(&server, name);
        assert_eq!(killer.say(&format!("CLIENT KILL {form}{value}")), format!("{reply}\\r\\n"));
        assert_eq!(victim.rest(), b"");
    }

    let (mut blocked, id) = connect(&server, "id");
    blocked.send(&pipeline(&["WAIT 1 60000", "SET k v"]));
    let line = || text(&mut server.wire(), &format!("CLIENT LIST ID {id}"));
    wait_until("WAIT to start", || field(&line(), "cmd") == "wait", line);
    for filter in ["MAXAGE 1000", "TYPE replica", "LADDR 127.0.0.1:1"] {
        assert_eq!(killer.say(&format!("CLIENT KILL ID {id} {filter}")), ":0\\r\\n", "{filter}");
    }
    let all = format!("CLIENT KILL ID {id} TYPE normal USER default LADDR {}", server.address());
    assert_eq!(killer.say(&all), ":1\\r\\n");
    assert_eq!(blocked.rest(), b"");
    assert_eq!(killer.say("GET k"), "$-1\\r\\n");

    let own = field(&text(&mut killer, "CLIENT INFO"), "id");
    assert_eq!(killer.say(&format!("CLIENT KILL ID {own}")), ":0\\r\\n");
    killer.send(&pipeline(&["SET k v", &format!("CLIENT KILL ID {own} SKIPME no"), "PING"]));
    assert_eq!(killer.rest(), b"+OK\r\n:1\r\n");
    server.wait_for_info("connected_clients", |open| open == 1);
}

const PYTHON: &str = r#"
import redis, sys
client, other = (redis.Redis(port=int(sys.argv[1]), client_name=name) for name in ("one", "two"))
other_id = other.client_id()
assert client.client_info()["name"] == "one"
assert sorted(line["name"] for line in client.client_list()) == ["one", "two"]
assert client.client_kill_filter(_id=other_id) == 1
assert client.config_set("slowlog-log-slower-than", 0) and client.set("k", "v")
assert client.slowlog_get(1)[0]["command"] == b"SET k v"
assert client.info("commandstats")["cmdstat_set"]["calls"] == 1
assert client.command()["mset"]["step_count"] == 2
"#;

#[test]
#[ignore = "needs redis-py"]
fn redis_py_parses_the_replies() {
    let _watchdog = Watchdog::minutes(5, "redis_py_parses_the_replies");
    let server = Server::start(&[]);
    tools::run(tools::python_with("redis"), &["-c", PYTHON, server.port()], "");
}
