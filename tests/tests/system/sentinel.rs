//! The Sentinel port of a standalone server: its protocol, logins and limits.

use redis::sentinel::{SentinelClient, SentinelNodeConnectionInfo, SentinelServerType};
use redis::{Commands, RedisConnectionInfo};
use skink_tests::cluster::{Addresses, wait_until};
use skink_tests::server::run;
use skink_tests::wire::{pipeline, request};
use skink_tests::{Certificates, Server, Watchdog, Wire};
use std::collections::BTreeMap;

/// Starts a server, and returns it with the address of its Sentinel port.
fn start(options: &[&str]) -> (Server, String) {
    let address = Addresses::free().sentinel(1);
    (Server::start(&[options, &["--segments", "4", "--sentinel-listen", &address]].concat()), address)
}

/// Sends each request, and compares the start of its reply, with spaces for line ends. ` | ` separates several replies.
fn check(wire: &mut Wire, script: &[(&str, &str)]) {
    for (line, replies) in script {
        wire.send(&pipeline(&[line]));
        for expected in replies.split(" | ") {
            let reply = String::from_utf8(wire.reply()).unwrap().replace("\r\n", " ");
            assert!(reply.starts_with(expected), "{line}: {reply}");
        }
    }
}

#[test]
fn names_the_advertised_address_in_both_protocols() {
    let _watchdog = Watchdog::minutes(5, "names_the_advertised_address_in_both_protocols");
    let (mut server, address) = start(&["--sentinel-name", "orders", "--advertise", "[fd00::1]:7000"]);
    for (version, null, map, replica_map) in [(2, "*-1", "*20", "*18"), (3, "_", "%10", "%9")] {
        let mut wire = Wire::connect(&address);
        assert!(wire.say(&format!("HELLO {version}")).contains("mode\\r\\n$8\\r\\nsentinel"));
        let master = format!("{map} $4 name $6 orders $2 ip $7 fd00::1 $4 port $4 7000 $5 runid $40 ");
        let replica = format!("{replica_map} $4 name $14 [fd00::1]:7000 $2 ip $7 fd00::1 $4 port $4 7000 ");
        let script = [
            ("AUTH unneeded", "+OK"),
            ("SELECT 3", "+OK"),
            ("sentinel GET-MASTER-ADDR-BY-NAME orders", "*2 $7 fd00::1 $4 7000"),
            ("SENTINEL get-master-addr-by-name skink", null),
            ("SENTINEL master orders", &master),
            ("SENTINEL masters", &format!("*1 {master}")),
            ("SENTINEL master skink", "-ERR No such master with that name"),
            ("SENTINEL replicas orders", &format!("*1 {replica}")),
            ("SENTINEL slaves orders", "*0"),
            ("SENTINEL sentinels orders", "*0"),
            ("SENTINEL myid", "$40 "),
            ("SENTINEL ckquorum orders", "+OK 1 usable Sentinels."),
            ("SENTINEL help", "*17 +SENTINEL"),
            ("SENTINEL", "-ERR wrong number of arguments for 'sentinel' command"),
            ("SENTINEL master", "-ERR wrong number of arguments for 'sentinel|master' command"),
            ("SENTINEL what", "-ERR unknown subcommand 'what'. Try SENTINEL HELP."),
            ("SENTINEL failover orders", "-ERR SENTINEL FAILOVER is not supported"),
            ("ROLE", "*2 $8 sentinel *1 $6 orders"),
            ("PING", "+PONG"),
            ("CLIENT SETNAME web", "+OK"),
            ("CLIENT SETINFO LIB-NAME test", "+OK"),
            ("CLIENT GETNAME", "$3 web"),
            ("CLIENT KILL TYPE normal", "-ERR the Sentinel port has only CLIENT"),
        ];
        check(&mut wire, &script);
        for line in ["SET k v", "GET k", "FLUSHALL", "MULTI", "STATEMENT x", "CONFIG GET *", "PUBLISH a b"] {
            check(&mut wire, &[(line, "-ERR unknown command")]);
        }
        let info = wire.say("INFO");
        assert!(info.contains("redis_mode:sentinel"), "{info}");
        assert!(info.contains("master0:name=orders,status=ok,address=[fd00::1]:7000,slaves=0,sentinels=1"), "{info}");
        let section = wire.say("INFO sentinel");
        assert!(section.contains("master0:") && !section.contains("redis_mode"), "{section}");
        check(&mut wire, &[("QUIT", "+OK")]);
        assert_eq!(wire.rest(), b"");
    }
    let mut connection = redis::Client::open(format!("redis://{address}")).unwrap().get_connection().unwrap();
    let master: BTreeMap<String, String> =
        redis::cmd("SENTINEL").arg(&["master", "orders"]).query(&mut connection).unwrap();
    let fields = ["flags", "num-slaves", "num-other-sentinels", "quorum"].map(|field| master[field].as_str());
    assert_eq!(fields, ["master", "0", "0", "1"]);
    let status = run(["status", "--connect", server.address()]).text;
    assert!(status.contains(&format!("clients at [fd00::1]:7000, Sentinel at {address}")), "{status}");
    server.stop();
}

#[test]
fn subscriptions_behave_as_in_redis_and_are_bounded() {
    let _watchdog = Watchdog::minutes(5, "subscriptions_behave_as_in_redis_and_are_bounded");
    let (_server, address) = start(&[]);
    let mut wire = Wire::connect(&address);
    let script = [
        ("UNSUBSCRIBE", "*3 $11 unsubscribe $-1 :0"),
        ("SUBSCRIBE a b a", "*3 $9 subscribe $1 a :1 | *3 $9 subscribe $1 b :2 | *3 $9 subscribe $1 a :2"),
        ("PSUBSCRIBE *", "*3 $10 psubscribe $1 * :3"),
        ("PING", "*2 $4 pong $0"),
        ("ROLE", "-ERR Can't execute 'role'"),
        ("UNSUBSCRIBE", "*3 $11 unsubscribe $1 a :2 | *3 $11 unsubscribe $1 b :1"),
        ("PUNSUBSCRIBE * x", "*3 $12 punsubscribe $1 * :0 | *3 $12 punsubscribe $1 x :0"),
        ("SUBSCRIBE", "-ERR wrong number of arguments for 'subscribe' command"),
        ("HELLO 3", "%6"),
        ("SUBSCRIBE a", ">3 $9 subscribe $1 a :1"),
        ("PING", "+PONG"),
        ("ROLE", "*2"),
        (&format!("SUBSCRIBE {}", "a".repeat(129)), "-ERR a connection may subscribe to at most"),
        (&(0..128).fold("PSUBSCRIBE".to_string(), |line, n| format!("{line} {n}")), "-ERR a connection may"),
        ("RESET", "+RESET"),
        ("UNSUBSCRIBE", "*3 $11 unsubscribe $-1 :0"),
    ];
    check(&mut wire, &script);
    // More replies than the server buffers.
    wire.send(&pipeline(&["SENTINEL masters"; 500]));
    assert!((0..500).all(|_| wire.reply().starts_with(b"*1\r\n")));
    wire.send(&request(&[b"PING", &[0; 20_000]]));
    assert!(wire.rest().starts_with(b"-ERR Protocol error"));
}

#[test]
fn restricted_user_logs_in_and_finds_the_master() {
    let _watchdog = Watchdog::minutes(5, "restricted_user_logs_in_and_finds_the_master");
    let users = tempfile::NamedTempFile::new().unwrap();
    let admin = "user admin on >admin ~* +@all\n";
    std::fs::write(&users, format!("{admin}user app on >secret ~app:* +@all -@dangerous\n")).unwrap();
    let (server, address) = start(&["--acl-file", users.path().to_str().unwrap()]);
    let mut wire = Wire::connect(&address);
    for line in ["SENTINEL masters", "SUBSCRIBE a", "INFO", "ROLE", "PING", "HELLO 3"] {
        let reply = wire.say(line);
        assert!(reply.starts_with("-NOAUTH ") && reply.contains("--sentinel-auth optional"), "{line}: {reply}");
    }
    let script = [
        ("AUTH app wrong", "-WRONGPASS"),
        ("AUTH app secret", "+OK"),
        ("RESET", "+RESET"),
        ("SENTINEL masters", "-NOAUTH"),
        ("HELLO 3 AUTH app secret", "%6"),
        ("SUBSCRIBE +switch-master", ">3"),
    ];
    check(&mut wire, &script);

    let login = RedisConnectionInfo::default().set_username("app").set_password("secret");
    let node = SentinelNodeConnectionInfo::default().set_redis_connection_info(login);
    let sentinels = vec![format!("redis://app:secret@{address}")];
    let mut client =
        SentinelClient::build(sentinels, "skink".to_string(), Some(node), SentinelServerType::Master).unwrap();
    assert_eq!(client.get_connection().unwrap().incr("app:n", 1), Ok(1));

    std::fs::write(&users, admin).unwrap();
    check(&mut server.wire(), &[("AUTH admin admin", "+OK"), ("ACL LOAD", "+OK")]);
    assert_eq!(wire.rest(), b"", "a removed user loses its subscription");
}

/// Starts a server whose Sentinel port does not need its password, `the-password-of-tests`.
fn start_open(options: &[&str]) -> (Server, String, tempfile::NamedTempFile) {
    let passwords = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&passwords, "the-password-of-tests\n").unwrap();
    let open = ["--sentinel-auth", "optional", "--password-file", passwords.path().to_str().unwrap()];
    let (server, address) = start(&[options, &open].concat());
    (server, address, passwords)
}

#[test]
fn client_with_one_password_finds_the_master_if_auth_is_optional() {
    let _watchdog = Watchdog::minutes(5, "client_with_one_password_finds_the_master_if_auth_is_optional");
    let (server, address, _passwords) = start_open(&[]);
    // What SeaweedFS sends through go-redis.
    let mut wire = Wire::connect(&address);
    wire.exchange("hello 3; client setinfo LIB-NAME go-redis(,go1.25); client setinfo LIB-VER 9", "%6; +OK; +OK");
    let master = format!("*2 {}", server.address().replace(':', " "));
    wire.exchange("sentinel get-master-addr-by-name skink; sentinel sentinels skink", &format!("{master}; *0"));
    wire.exchange("subscribe +switch-master +replica-reconf-done; ping", ">3; >3; +PONG");
    let mut data = server.wire();
    data.exchange("get /a; hello 3 auth default the-password-of-tests", "-NOAUTH; %7");
    data.exchange("set /a entry; zadd /\0 nx 0 a; zrangebylex /\0 - + limit 0 9; del /a", "+OK; :1; *1 a; :1");
    data.exchange("CONFIG GET sentinel_auth", "%1 sentinel_auth optional");

    wire.exchange("AUTH wrong; HELLO 3 AUTH nobody wrong; GET k; CLIENT LIST", "+OK; %6; -ERR; -ERR");
    let info = wire.say("INFO everything");
    let fields: Vec<_> = info.split("\\r\\n").filter_map(|line| Some(line.split_once(':')?.0)).collect();
    assert_eq!(fields, ["redis_version", "redis_mode", "sentinel_masters", "sentinel_tilt", "master0"]);
    wire.exchange("AUTH the-password-of-tests", "+OK");
    assert!(wire.say("INFO").contains("connected_clients:"));
}

#[test]
fn anonymous_clients_cannot_exhaust_an_open_sentinel() {
    let _watchdog = Watchdog::minutes(5, "anonymous_clients_cannot_exhaust_an_open_sentinel");
    let (server, address, _passwords) = start_open(&[]);
    server.wire().exchange("AUTH the-password-of-tests; CONFIG SET maxclients 2", "+OK; +OK");
    let [mut user, mut anonymous] = [(); 2].map(|()| Wire::connect(&address));
    user.exchange("AUTH the-password-of-tests; SUBSCRIBE +switch-master", "+OK; *3");
    anonymous.exchange(&format!("AUTH wrong; PSUBSCRIBE {}", "*".repeat(49)), "+OK; -ERR a connection may");
    (0..16).for_each(|number| anonymous.exchange(&format!("PSUBSCRIBE {number}*"), "*3"));
    anonymous.exchange("SUBSCRIBE more", "-ERR a connection may");
    Wire::connect(&address).exchange("SENTINEL masters", "*1");
    assert_eq!(anonymous.rest(), b"");
    user.exchange("PING", "*2 pong");
}

#[test]
fn open_sentinel_accepts_plain_text_but_checks_no_password_in_it() {
    let _watchdog = Watchdog::minutes(5, "open_sentinel_accepts_plain_text_but_checks_no_password_in_it");
    let certificates = Certificates::create();
    let [certificate, ca] = ["server.pem", "ca.pem"].map(|name| certificates.path(name));
    let (server, address, _passwords) = start_open(&["--tls-cert", &certificate, "--tls-client-ca", &ca]);
    let mut wire = Wire::connect(&address);
    wire.exchange("SENTINEL masters; AUTH the-password-of-tests", "*1; +OK");
    let info = wire.say("INFO");
    assert!(info.contains("redis_mode:sentinel") && !info.contains("connected_clients"), "{info}");
    server.wire().exchange("PING", "-ERR this server requires TLS");
}

#[test]
fn remote_sentinel_port_keeps_a_reload_from_removing_the_password() {
    let _watchdog = Watchdog::minutes(5, "remote_sentinel_port_keeps_a_reload_from_removing_the_password");
    let users = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&users, "user default on >secret ~* +@all\n").unwrap();
    let server = Server::start(&["--sentinel-listen", "0.0.0.0:0", "--acl-file", users.path().to_str().unwrap()]);
    let mut wire = server.wire();
    wire.exchange("AUTH secret", "+OK");
    std::fs::write(&users, "user default on nopass ~* +@all\n").unwrap();
    let reply = wire.say("ACL LOAD");
    assert!(reply.starts_with("-ERR") && reply.contains("needs no password"), "{reply}");
}

#[test]
fn wildcard_address_becomes_the_one_that_the_client_reached() {
    let _watchdog = Watchdog::minutes(5, "wildcard_address_becomes_the_one_that_the_client_reached");
    let passwords = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&passwords, "the password of tests\n").unwrap();
    let (server, address) = start(&["--listen", "0.0.0.0:0", "--password-file", passwords.path().to_str().unwrap()]);
    let mut wire = Wire::connect(&address);
    wire.call(&[b"AUTH", b"the password of tests"]);
    let named = wire.call(&[b"SENTINEL", b"get-master-addr-by-name", b"skink"]);
    assert_eq!(named, request(&[address.split(':').next().unwrap().as_bytes(), server.port().as_bytes()]));
}

#[test]
fn requires_the_same_certificates_as_the_client_port() {
    let _watchdog = Watchdog::minutes(5, "requires_the_same_certificates_as_the_client_port");
    let address = Addresses::free().sentinel(1);
    let certificates = Certificates::for_hosts(&[address.split(':').next().unwrap()]);
    let [server, ca, alice] = ["server.pem", "ca.pem", "client-alice.pem"].map(|name| certificates.path(name));
    let _server = Server::start(&["--sentinel-listen", &address, "--tls-cert", &server, "--tls-client-ca", &ca]);
    let said = |flags: &[&str]| run([&["shell", "--connect", &address, "-c", "ROLE"], flags].concat()).text;
    assert!(said(&[]).contains("requires TLS with a client certificate"));
    assert!(said(&["--tls-ca", &ca]).contains("needs a client certificate"));
    let role = said(&["--tls-ca", &ca, "--tls-cert", &alice]);
    assert!(role.contains("sentinel") && role.contains("skink"), "{role}");
}

#[test]
fn subscribers_have_their_own_slots_and_no_idle_timeout() {
    let _watchdog = Watchdog::minutes(5, "subscribers_have_their_own_slots_and_no_idle_timeout");
    let (server, address) = start(&[]);
    let mut admin = server.wire();
    check(&mut admin, &[("CONFIG SET maxclients 2", "+OK")]);
    let mut subscribers = [(); 2].map(|()| Wire::connect(&address));
    subscribers.iter_mut().for_each(|wire| check(wire, &[("SUBSCRIBE +switch-master", "*3")]));
    assert_eq!(Wire::connect(&address).rest(), b"-ERR max number of clients reached\r\n");
    wait_until("the alarm", || server.log().contains("connection_limit"), || server.log());
    let mut idle = server.wire();
    check(&mut idle, &[("SET k v", "+OK"), ("CONFIG SET timeout 1", "+OK")]);
    assert_eq!(idle.rest(), b"");
    subscribers.iter_mut().for_each(|wire| check(wire, &[("PING", "*2 $4 pong")]));
}

#[test]
fn invalid_settings_are_explained() {
    let _watchdog = Watchdog::minutes(5, "invalid_settings_are_explained");
    let folder = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let cases = [
        ("--sentinel-listen 0.0.0.0:0", "0.0.0.0:0 is reachable from other machines"),
        ("--sentinel-name a", "--sentinel-name needs --sentinel-listen"),
        ("--sentinel-auth optional", "--sentinel-auth needs --sentinel-listen"),
        ("--sentinel-listen 0.0.0.0:0 --sentinel-auth optional", "0.0.0.0:0 is reachable from other machines"),
        ("--sentinel-advertise a:1", "--sentinel-advertise needs --sentinel-listen"),
        ("--sentinel-listen 127.0.0.1:0 --sentinel-name a,b", "a master name has 1 to 128"),
        ("--advertise 0.0.0.0:1", "--advertise 0.0.0.0:1 is a wildcard"),
        ("--listen 127.0.0.1:1 --sentinel-listen 127.0.0.1:1", "give --sentinel-listen another port"),
        (&format!("--sentinel-listen {}", taken.local_addr().unwrap()), "choose another --sentinel-listen address"),
    ];
    for (flags, reason) in cases {
        let refusal = Server::try_on(&folder.path().join("data"), &flags.split(' ').collect::<Vec<_>>()).err();
        assert!(format!("{refusal:?}").contains(reason), "{flags}: {refusal:?}");
    }
}
