//! Lua scripts on a single server: their effects on other clients, their storage, and how the shell prints them.

#[cfg(feature = "second-tier")]
mod aborts;
#[cfg(feature = "second-tier")]
mod hostile;

use skink_tests::server::run;
use skink_tests::{Server, Watchdog, Wire};

/// Options that keep a busy machine from reaching the time limit by accident.
pub const LONG_TIMEOUT: &[&str] = &["--script-timeout-ms", "5000"];

/// Like [`Wire::exchange`], but sends inline requests, whose arguments may be quoted.
#[track_caller]
pub fn check(wire: &mut Wire, requests: &str, replies: &str) {
    wire.send(format!("{}\r\n", requests.replace("; ", "\r\n")).as_bytes());
    wire.exchange("", replies);
}

/// Runs a script without arguments, and returns the [words](Wire::words) of its reply.
pub fn eval(wire: &mut Wire, source: &str) -> String {
    wire.send(&skink_tests::wire::request(&[b"EVAL", source.as_bytes(), b"0"]));
    wire.words()
}

/// Loads a script, and returns its digest.
pub fn load(wire: &mut Wire, source: &str) -> String {
    wire.send(&skink_tests::wire::request(&[b"SCRIPT", b"LOAD", source.as_bytes()]));
    wire.words()
}

#[test]
fn idioms_of_libraries_work() {
    let _watchdog = Watchdog::minutes(5, "idioms_of_libraries_work");
    let server = Server::start(LONG_TIMEOUT);
    let mut wire = server.wire();
    assert_eq!(eval(&mut wire, r#"return 'job' .. cjson.decode('{"id":12}').id .. ':' .. 6 / 2"#), "job12:3");
    check(&mut wire, r#"EVAL "return redis.call('INCR', KEYS[1] .. ':id')" 1 queue"#, ":1");
    server.wire().exchange("GET queue:id", "1");
    check(&mut wire, "MULTI; SET k v; EVAL 'return {KEYS[1], ARGV[1]}' 1 a b", "+OK; +QUEUED; +QUEUED");
    check(&mut wire, "SCRIPT LOAD 'return 1'; GET k", "+QUEUED; +QUEUED");
    check(&mut wire, "EXEC", "*4 +OK *2 a b e0e1f9fabfc9d4800c877a703b823ac0578ff8db v");
}

#[test]
fn time_in_a_script_follows_the_clock() {
    let _watchdog = Watchdog::minutes(5, "time_in_a_script_follows_the_clock");
    let server = Server::start(LONG_TIMEOUT);
    let mut connection = server.connect();
    let in_script = redis::cmd("EVAL").arg("return redis.call('TIME')").arg(0).clone();
    let commands = [redis::cmd("TIME"), in_script];
    let times: Vec<(u64, u64)> =
        commands.iter().cycle().take(100).map(|it| it.query(&mut connection).unwrap()).collect();
    assert!(times.is_sorted(), "{times:?}");
}

#[test]
fn only_committed_scripts_wake_clients_and_publish() {
    let _watchdog = Watchdog::minutes(5, "only_committed_scripts_wake_clients_and_publish");
    let server = Server::start(LONG_TIMEOUT);
    let [mut wire, mut subscriber, mut list, mut sorted_set, mut stream] = [(); 5].map(|()| server.wire());
    subscriber.exchange("SUBSCRIBE c", "*3");
    list.exchange("EVAL return(1) 0; INCR n; BRPOPLPUSH l active 0; BRPOPLPUSH l active 0", ":1; :1");
    sorted_set.exchange("SELECT 2; BZPOPMIN z 0", "+OK");
    stream.exchange("XREAD BLOCK 0 STREAMS s 0", "");
    server.wait_for_info("blocked_clients", |count| count == 3);
    let writes = "redis.call('RPUSH', 'l', v) redis.call('XADD', 's', 1, 'f', v) \
        redis.call('SELECT', 2) redis.call('ZADD', 'z', 1, v) local count = redis.call('PUBLISH', 'c', v)";
    assert!(eval(&mut wire, &format!("local v = 'lost' {writes} return v:rep(1e8)")).contains("had no effect"));
    assert_eq!(eval(&mut wire, "redis.call('RPUSH', 'l', 'own') return redis.call('BLPOP', 'l', 0)"), "*2 l own");
    assert_eq!(eval(&mut wire, &format!("local v = 'kept' {writes} return count")), ":1");
    subscriber.exchange("", "*3 message c kept");
    list.exchange("", "kept");
    sorted_set.exchange("", "*3 z kept 1");
    stream.exchange("", "*1 *2 s *1 *2 1-0 *2 f kept");
    server.wait_for_info("blocked_clients", |count| count == 1);
    assert_eq!(eval(&mut wire, "return redis.call('BLPOP', 'l', 0) == false"), ":1");
    assert!(eval(&mut wire, "redis.call('PUBLISH', 'c', 'early') error('late')").starts_with("-ERR"));
    subscriber.exchange("", "*3 message c early");
}

#[test]
fn scripts_stay_loaded_and_are_no_keys() {
    let _watchdog = Watchdog::minutes(5, "scripts_stay_loaded_and_are_no_keys");
    let mut server = Server::start(LONG_TIMEOUT);
    let digest = load(&mut server.wire(), "return redis.call(unpack(ARGV))");
    let run_loaded = format!("EVALSHA {digest} 0");
    for request in ["PING", "FLUSHDB", "FLUSHALL", "COMPACT", &format!("{run_loaded} FLUSHALL")] {
        assert!(!server.wire().say(request).starts_with('-'), "{request}");
        for _ in 0..2 {
            server.wire().exchange(&format!("{run_loaded} DBSIZE; DBSIZE; KEYS *; SCAN 0"), ":0; :0; *0; *2 0 *0");
            assert_eq!(server.wire().say("RANDOMKEY"), "$-1\\r\\n");
            assert_eq!(server.info("number_of_cached_scripts"), 1, "{request}");
            server.kill9();
            server.restart();
        }
    }
    let export = run(["export", "--connect", server.address()]);
    assert!(export.code == Some(0) && !export.text.contains("unpack"), "{}", export.text);
    server.stop();
    server.assert_verifies();
    server.restart();
    server.wire().exchange(&format!("{run_loaded} INCR n; SCRIPT FLUSH; {run_loaded}"), ":1; +OK; -NOSCRIPT");
    server.kill9();
    server.restart();
    server.wire().exchange(&format!("{run_loaded}; GET n"), "-NOSCRIPT; 1");
    assert_eq!(server.info("number_of_cached_scripts"), 0);
}

#[test]
fn eviction_spares_loaded_and_recently_used_scripts() {
    let _watchdog = Watchdog::minutes(5, "eviction_spares_loaded_and_recently_used_scripts");
    let server = Server::start(LONG_TIMEOUT);
    let mut wire = server.wire();
    let [used, unused] = ["return(1)", "return(2)"].map(|source| load(&mut wire, source));
    wire.exchange("SCRIPT FLUSH; EVAL return(1) 0; EVAL return(2) 0; EVAL return(3) 0", "+OK; :1; :2; :3");
    let loaded = load(&mut wire, "return(3)");
    for round in 1..7 {
        let requests: String = (0..100).map(|number| format!("EVAL return({round}{number}) 0; ")).collect();
        wire.exchange(&format!("{requests}EVALSHA {used} 0"), &":; ".repeat(101));
    }
    wire.exchange(&format!("SCRIPT EXISTS {used} {unused} {loaded}; EVALSHA {unused} 0"), "*3 :1 :0 :1; -NOSCRIPT");
    server.wait_for_info("number_of_cached_scripts", |count| (450..=501).contains(&count));
}

#[test]
fn shell_prints_every_kind_of_reply() {
    let _watchdog = Watchdog::minutes(5, "shell_prints_every_kind_of_reply");
    let server = Server::start(LONG_TIMEOUT);
    for (source, expected) in [
        ("local t = 'core' for i = 1, 999 do t = {t} end return t", "core"),
        ("local t = 'core' for i = 1, 400 do t = {map = {[t] = 1}} end return t", "core"),
        ("local t = {} t[1] = t return t", "stack limit"),
        ("return {ok = ('x'):rep(1100000) .. 'end'}", "xend"),
        ("return {{double = 0/0}, {double = -1/0}, {set = {a = true}}, {big_number = '123'}}", "123"),
        ("redis.setresp(3) return {true, false, {verbatim_string = {format = '', string = 'text'}}}", "text"),
    ] {
        for format in ["table", "json"] {
            let request = format!(".mode {format}\nEVAL \"{source}\" 0");
            let ended = run(["shell", "--connect", server.address(), "-c", &request]);
            assert!(ended.text.contains(expected) && !ended.text.contains("return"), "{source}: {:.500}", ended.text);
        }
    }
}
