//! What `MONITOR` shows, to whom, and for how long.

use super::acl::{login, start};
use super::secret;
use skink_tests::{Server, Watchdog, Wire};

const ADMIN: &str = "user admin on >admin ~* &* +@all\n";

/// Returns the next line without its time.
fn line(monitor: &mut Wire) -> String {
    monitor.words().split_once(' ').unwrap().1.to_string()
}

#[test]
fn monitor_shows_only_what_its_user_may_see() {
    let _watchdog = Watchdog::minutes(5, "monitor_shows_only_what_its_user_may_see");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{ADMIN}user keys on >keys %R~* +monitor\n"));
    let [mut app, mut all, mut keys] = ["admin", "admin", "keys"].map(|user| login(server.wire(), user));
    let address = app.stream().local_addr().unwrap();
    app.exchange("SELECT 2", "+OK");
    all.exchange("MONITOR; GET k", "+OK; -ERR Replica can't");
    keys.exchange("MONITOR", "+OK");
    assert!(app.say("CLIENT LIST").contains("flags=O"));
    app.exchange("PUBLISH c x; AUTH admin admin", ":0; +OK");
    app.call(&[b"GET", b"'\"\\\r\n\x07\x08\xff "]);
    app.say("EVAL redis.call('get','k') 0");
    assert_eq!(line(&mut all), format!(r#"[2 {address}] "PUBLISH" "c" "x""#));
    for monitor in [&mut all, &mut keys] {
        assert_eq!(line(monitor), format!(r#"[2 {address}] "AUTH" "(redacted)" "(redacted)""#));
        assert_eq!(line(monitor), format!(r#"[2 {address}] "GET" "'\"\\\r\n\a\b\xff ""#));
        assert!(line(monitor).contains("EVAL"));
        assert_eq!(line(monitor), r#"[2 lua] "get" "k""#);
    }
    secret(folder.path(), "users", &format!("{ADMIN}user keys on >keys %R~a* +monitor\n"));
    app.exchange("ACL LOAD", "+OK");
    all.exchange("RESET; AUTH admin admin; EXISTS secret", "+RESET; +OK; :0");
    assert_eq!(keys.rest(), b"");
}

#[test]
fn slow_monitor_is_disconnected() {
    let _watchdog = Watchdog::minutes(5, "slow_monitor_is_disconnected");
    let server = Server::start(&[]);
    let [mut app, mut monitor] = [server.wire(), server.wire()];
    monitor.exchange("MONITOR", "+OK");
    // Each line has 256 KiB.
    for _ in 0..256 {
        app.call(&[b"ECHO", &vec![0; (64 << 10) + 5]]);
    }
    server.wait_for_info("connected_clients", |count| count <= 2);
    assert!(line(&mut monitor).ends_with(r#"\x00... (5 more bytes)""#));
    assert!(monitor.rest().len() < 32 << 20);
}
