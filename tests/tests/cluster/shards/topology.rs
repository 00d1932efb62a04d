//! `CLUSTER`, polling between shards, and the reload of the map.

use crate::SMALL;
use redis::Value;
use skink_tests::cluster::{Addresses, REPLICAS, others, wait_until};
use skink_tests::shards::{assign, map_entry};
use skink_tests::small_disk::SmallDisk;
use skink_tests::{Certificates, Cluster, RedisServer, Server, Shards, Watchdog, Wire};
use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::path::Path;

fn ask(address: &str, request: &str) -> String {
    let mut wire = Wire::connect(address);
    wire.exchange(request, "");
    wire.words()
}

#[track_caller]
fn wait_for(address: &str, request: &str, expected: &str) {
    let what = format!("{expected} in the reply of {address} to {request}");
    wait_until(&what, || ask(address, request).contains(expected), || ask(address, request));
}

/// Returns each range of `CLUSTER SLOTS` as `FIRST-LAST PRIMARY REPLICA...`, in ascending order.
fn slots(server: &Server) -> Vec<String> {
    let ranges: Vec<Vec<Value>> = redis::cmd("CLUSTER").arg("SLOTS").query(&mut server.connect()).unwrap_or_default();
    let range = |range: &Vec<Value>| {
        let [Value::Int(first), Value::Int(last), nodes @ ..] = range.as_slice() else { panic!("{range:?}") };
        let nodes = nodes.iter().map(|it| redis::from_redis_value_ref::<(String, u16, String, Value)>(it).unwrap());
        nodes.fold(format!("{first}-{last}"), |text, (host, port, ..)| format!("{text} {host}:{port}"))
    };
    let mut ranges: Vec<_> = ranges.iter().map(range).collect();
    ranges.sort();
    ranges
}

#[track_caller]
fn wait_for_slots(server: &Server, expected: &[String]) {
    wait_until(&format!("{expected:?}"), || slots(server) == expected, || format!("{:?}", slots(server)));
}

/// Writes a map of shards with one server each.
fn write_map(path: &Path, shards: &[(&str, &str)]) {
    let entries = shards.iter().map(|(name, server)| map_entry(name, &[server.to_string()]));
    fs::write(path, entries.collect::<String>()).unwrap();
}

fn start_shard(name: &str, map: &Path, address: &str, more: &[&str]) -> Server {
    Server::start(
        &[SMALL, &["--listen", address, "--shard", name, "--shard-map", map.to_str().unwrap()], more].concat(),
    )
}

#[test]
#[ignore = "needs valkey-server"]
fn replies_have_the_form_of_valkeys() {
    let _watchdog = Watchdog::minutes(5, "replies_have_the_form_of_valkeys");
    let bus = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port().to_string();
    let options = ["--cluster-enabled", "yes", "--cluster-announce-ip", "127.0.0.1", "--cluster-port", &bus];
    let valkey = RedisServer::start_program("valkey-server", &options);
    valkey.wire().exchange("CLUSTER ADDSLOTSRANGE 0 16383", "+OK");
    let skink = Server::start(&[SMALL, &["--redis-cluster"]].concat());
    for protocol in ["HELLO 2", "HELLO 3"] {
        let [ours, theirs] = [skink.wire(), valkey.wire()].map(|mut wire| {
            assert!(wire.say(protocol).contains(r"mode\r\n$7\r\ncluster"));
            let port = wire.stream().peer_addr().unwrap().port().to_string();
            let requests = ["SLOTS", "SHARDS", "NODES", "MYID", "KEYSLOT {a}b", "KEYSLOT", "SLOTS x", "NONE"];
            requests.map(|request| {
                let reply = wire.say(&format!("CLUSTER {request}")).replace(r"\r\n", " ").replace("txt:", "txt ");
                // IDs, ports and the lengths that depend on them differ.
                let word = |word: &str| match word {
                    _ if word.len() == 40 => "ID".into(),
                    _ if word.starts_with(['$', '=']) => word[..1].into(),
                    _ => word.split('@').next().unwrap().replace(&port, "PORT"),
                };
                reply.split(' ').map(word).collect::<Vec<String>>().join(" ")
            })
        });
        assert_eq!(ours, theirs);
    }
    let address = valkey.wire().stream().peer_addr().unwrap().to_string();
    wait_for(&address, "CLUSTER INFO", "cluster_state:ok");
    let [ours, theirs] = [skink.address(), &address].map(|address| ask(address, "CLUSTER INFO"));
    assert!(ours.starts_with("cluster_state:ok "));
    assert!(ours.split_whitespace().all(|field| theirs.contains(field)), "{ours}\n{theirs}");
    assert!(ask(skink.address(), "INFO").contains("redis_mode:cluster"));
    assert!(ask(skink.address(), "CLUSTER MEET h 1").contains("shards find each other through --shard-map"));
}

#[test]
fn shards_follow_each_others_primaries() {
    let _watchdog = Watchdog::minutes(5, "shards_follow_each_others_primaries");
    let mut shards = Shards::of_clusters(SMALL);
    let (low, watcher) = (shards.low.addresses(), shards.high.addresses().client(1));
    let wait_for_primary = |shards: &Shards<Cluster>, members: &[usize]| {
        let expected = || {
            let leader = shards.low.leader_of(members);
            let all = std::iter::once(leader).chain(members.iter().copied().filter(|member| *member != leader));
            all.fold("0-8191".to_string(), |text, replica| format!("{text} {}", low.client(replica)))
        };
        let found = || slots(shards.high.server(1));
        wait_until("the new primary", || found().first() == Some(&expected()), || format!("{:?}", found()));
    };
    wait_for_primary(&shards, &REPLICAS);
    let ids = REPLICAS.map(|replica| ask(&low.client(replica), "CLUSTER MYID"));
    let nodes = ask(&watcher, "CLUSTER NODES");
    assert!(REPLICAS.iter().all(|it| nodes.contains(&format!("{} {}@0", ids[it - 1], low.client(*it)))), "{nodes}");
    assert!(!ids.contains(&ask(&watcher, "CLUSTER MYID")));

    // The map names only a replica that is then cut off, so the others are known from its reports alone.
    let old = shards.low.leader();
    let high = REPLICAS.map(|replica| shards.high.addresses().client(replica));
    let map = map_entry("low", &[low.client(old)]) + &map_entry("high", &high);
    fs::write(shards.map(), map).unwrap();
    let mut idle = shards.low.wire(old);
    shards.low.network().cut_off(old);
    assert_eq!(idle.rest(), b"");
    wait_for_primary(&shards, &others(old));
    let mut wire = shards.low.wire(old);
    wire.exchange("CLUSTER SLOTS; CLUSTER INFO", "-CLUSTERDOWN; cluster_state:fail");
    wire.exchange("CLIENT STALE-READS ON; GET b; CLIENT STALE-READS OFF; SET b 1", "+OK; ; +OK");
    let reply = wire.words();
    assert!(others(old).iter().any(|it| reply == format!("-MOVED 3300 {}", low.client(*it))), "{reply}");
    assert_eq!(wire.rest(), b"");
    shards.low.network().heal();
    wait_for_primary(&shards, &REPLICAS);

    let old = shards.low.leader();
    shards.low.server_mut(old).stop();
    wait_for_primary(&shards, &others(old));
    shards.low.restart(old);
    assert_eq!(ask(&low.client(old), "CLUSTER MYID"), ids[old - 1]);

    shards.low.kill9_all();
    wait_for(&watcher, "INFO cluster", "shards_unreachable:low");
    assert!(slots(shards.high.server(1))[0].starts_with("0-8191 127."));
    assert!(ask(&watcher, "CLUSTER INFO").starts_with("cluster_state:ok"));
    assert_eq!(shards.high.wire(1).insist_on("SET a 1"), "+OK\\r\\n");
    assert_eq!(shards.high.info(1, "ready").unwrap(), "1");
}

#[test]
#[ignore = "needs root to mount a file system"]
fn replica_with_a_full_disk_sends_writers_to_the_primary() {
    let _watchdog = Watchdog::minutes(5, "replica_with_a_full_disk_sends_writers_to_the_primary");
    let disk = SmallDisk::mount(40);
    let data =
        |folder: &Path, replica| if replica == 3 { disk.path("data") } else { folder.join(format!("{replica}")) };
    let cluster = Cluster::start_on(&[SMALL, &["--redis-cluster"]].concat(), data);
    let full = cluster.addresses().client(3);
    wait_for(&full, "SET b 1", "+OK");
    disk.put("filler", 40 << 20);
    wait_for(&full, "SET b 1", "-MOVED 3300");
    let is_unlisted = || slots(cluster.server(3)).first().is_some_and(|range| !range.contains(&full));
    wait_until("the replica to be unlisted", is_unlisted, String::new);
    wait_for(&full, "CLUSTER NODES", &format!("{full}@0 myself,slave"));
}

#[test]
fn map_is_reloaded_and_wrong_servers_are_not_trusted() {
    let _watchdog = Watchdog::minutes(5, "map_is_reloaded_and_wrong_servers_are_not_trusted");
    let (folder, addresses) = (tempfile::tempdir().unwrap(), Addresses::free());
    let (map, [own, hostile, unsharded]) = (folder.path().join("map"), REPLICAS.map(|it| addresses.client(it)));
    let send_high_to = |server: &str| write_map(&map, &[("low", &own), ("high", server)]);
    write_map(&map, &[("low", &own)]);
    let low = start_shard("low", &map, &own, &["--metrics-listen", &addresses.sentinel(1)]);
    assign(&own, "0-8191");
    low.wire().exchange("GET a", "-CLUSTERDOWN Hash slot not served");
    send_high_to(&hostile);
    wait_for_slots(&low, &[format!("0-8191 {own}"), format!("8192-16383 {hostile}")]);

    let listener = TcpListener::bind(&hostile).unwrap();
    let _silent = listener.accept().unwrap();
    wait_for(&own, "INFO cluster", &format!("shard_poll_error:{hostile}: timed out"));
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            while socket.write_all(&[b'$'; 4096]).is_ok() {}
        }
    });
    wait_for(&own, "INFO cluster", "too long");
    assert!(low.log().contains("cannot poll shard high"));

    let _unsharded = Server::start(&[SMALL, &["--listen", &unsharded, "--redis-cluster"]].concat());
    send_high_to(&unsharded);
    wait_for(&own, "INFO cluster", "it was started without --shard");
    fs::write(&map, "[shards.low]\nservers =").unwrap();
    wait_for(&own, "INFO cluster", "shard_map_error:cannot use the shard map");
    assert_eq!(ask(&own, "GET a"), format!("-MOVED 15495 {unsharded}"));
    let mut metrics = Wire::connect(&addresses.sentinel(1));
    metrics.send(b"GET /metrics HTTP/1.0\r\n\r\n");
    let metrics = String::from_utf8(metrics.rest()).unwrap();
    assert!(metrics.contains("\nskink_shard_map_stale 1\n") && metrics.contains("_unreachable{shard=\"high\"} 1\n"));
    assert!(metrics.contains("\nskink_ready 1\n") && metrics.contains("{name=\"shard_overlap\"} 0\n"));

    // A server that the map lists under the wrong name gets no clients.
    write_map(&map, &[("other", &own)]);
    wait_for(&own, "INFO cluster", "it belongs to shard low");
    low.wire().exchange("SET 06S 1; CLUSTER KEYSLOT 06S", "+OK; :0");
}

#[test]
fn shard_that_does_not_run_yet_gets_no_clients() {
    let _watchdog = Watchdog::minutes(5, "shard_that_does_not_run_yet_gets_no_clients");
    let (folder, addresses) = (tempfile::tempdir().unwrap(), Addresses::free());
    let (map, [old, new]) = (folder.path().join("map"), [1, 2].map(|it| addresses.client(it)));
    write_map(&map, &[("old", &old), ("new", &new)]);
    let mut server = Server::start(&[SMALL, &["--listen", &old]].concat());
    server.wire().exchange("MSET a 1 b 1", "+OK");
    server.stop();
    server.add_options(&["--shard", "old", "--shard-map", map.to_str().unwrap()]);
    server.restart();
    server.wire().exchange("MGET a b; SELECT 1", "*2 1 1; +OK");
    assert_eq!(slots(&server), [format!("0-16383 {old}")]);
    assert!(!ask(&old, "CLUSTER NODES").contains(&new));
    let _new = start_shard("new", &map, &new, &[]);
    wait_for(&old, "CLUSTER NODES", &format!("{new}@0 master"));
    wait_for(&new, "GET a", &format!("-MOVED 15495 {old}"));
}

#[test]
fn wildcard_address_is_never_announced() {
    let _watchdog = Watchdog::minutes(5, "wildcard_address_is_never_announced");
    let password = tempfile::NamedTempFile::new().unwrap();
    fs::write(&password, "a-long-password-of-default").unwrap();
    let options = ["--listen", "0.0.0.0:0", "--redis-cluster", "--password-file", password.path().to_str().unwrap()];
    let server = Server::start(&[SMALL, &options].concat());
    let mut wire = Wire::connect(&format!("127.0.0.9:{}", server.port()));
    wire.exchange("AUTH a-long-password-of-default; CLUSTER SLOTS", "+OK; *1 *3 :0 :16383 *4 127.0.0.9 ");
}

#[test]
fn polls_use_tls_and_a_user_with_one_command() {
    let _watchdog = Watchdog::minutes(5, "polls_use_tls_and_a_user_with_one_command");
    let addresses = Addresses::free();
    let [low, high] = [1, 2].map(|it| addresses.client(it));
    // Each shard has a CA of its own.
    let authorities = [1, 2].map(|it| Certificates::for_hosts(&[&addresses.host(it)]));
    let [map, bundle, users, password] = ["map", "bundle", "users", "password"].map(|it| authorities[0].path(it));
    let cas = authorities.each_ref().map(|it| fs::read_to_string(it.path("ca.pem")).unwrap());
    write_map(map.as_ref(), &[("low", &low), ("high", &high)]);
    fs::write(&users, "user default off\nuser shards on >right +cluster|myshard\n").unwrap();
    fs::write(&password, "wrong\n").unwrap();
    fs::write(&bundle, &cas[0]).unwrap();
    let start = |name, address, own: &Certificates| {
        let [server, client] = ["server.pem", "client-alice.pem"].map(|it| own.path(it));
        let port = ["--tls-cert", &server, "--tls-client-ca", &bundle, "--acl-file", &users];
        let login = ["--shard-user", "shards", "--shard-password-file", &password];
        let tls = ["--shard-ca", &bundle, "--shard-cert", &client];
        start_shard(name, map.as_ref(), address, &[&port[..], &login, &tls].concat())
    };
    let wait_for_log = |server: &Server, text| wait_until(text, || server.log().contains(text), || server.log());
    let high = start("high", &high, &authorities[1]);
    let mut low = start("low", &low, &authorities[0]);
    wait_for_log(&low, "--shard-ca must name the server's certificate");
    fs::write(&bundle, cas.concat()).unwrap();
    // The log repeats a failure only every ten seconds.
    low.kill9();
    low.restart();
    wait_for_log(&low, "WRONGPASS");
    fs::write(&password, "right\n").unwrap();
    [&low, &high].iter().for_each(|server| wait_for_log(server, "status of another shard received"));
}
