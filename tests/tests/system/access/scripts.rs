//! The permissions of scripts.

use super::acl::{login, start};
use super::secret;
use crate::scripts::{check, eval, load};
use skink_tests::Watchdog;

const ADMIN: &str = "user admin on >admin ~* &* +@all\n";
const CALL: &str = "EVAL return(redis.call(unpack(ARGV))) 0";
const DENIED: &str = "-ERR ACL failure in script";

#[test]
fn scripts_have_the_current_permissions_of_their_caller() {
    let _watchdog = Watchdog::minutes(5, "scripts_have_the_current_permissions_of_their_caller");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{ADMIN}user app on >app ~a* &a +@all -del (~b +incr)\n"));
    let [mut admin, mut app] = ["admin", "app"].map(|user| login(server.wire(), user));
    app.exchange(&format!("{CALL} INCR a; {CALL} INCR b; {CALL} PUBLISH a x"), ":1; :1; :0");
    let digest = load(&mut admin, "redis.call('INCR', 'a') redis.call(unpack(ARGV))");
    for (command, reason, object) in
        [("DEL a", "command", "del"), ("GET b", "key", "b"), ("PUBLISH c x", "channel", "c")]
    {
        app.exchange(&format!("EVALSHA {digest} 0 {command}"), DENIED);
        admin.exchange(
            "ACL LOG 1",
            &format!("*1 *20 count :1 reason {reason} context lua object {object} username app"),
        );
    }
    app.exchange(&format!("{CALL} GET a; GET b; {CALL} KEYS *"), "4; -NOPERM; -NOPERM");
    admin.exchange(&format!("{CALL} GET b; AUTH app app; {CALL} GET b"), &format!("1; +OK; {DENIED}"));

    app.exchange(&format!("MULTI; {CALL} GET b; {CALL} GET a"), "+OK; +QUEUED; +QUEUED");
    secret(folder.path(), "users", &format!("{ADMIN}user app on >app ~b +@all\n"));
    login(admin, "admin").exchange("ACL LOAD", "+OK");
    app.exchange("EXEC", &format!("*2 1 {DENIED}"));
}

#[test]
fn unusual_rules_reach_the_script_unchanged() {
    let _watchdog = Watchdog::minutes(5, "unusual_rules_reach_the_script_unchanged");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), ADMIN);
    let app = b"user app on >app ~\xff\xa0 ~(a) ~\\* ~ +eval +incr () (+@all +json.get ~b)) (+publish &c))\n";
    std::fs::write(folder.path().join("users"), [ADMIN.as_bytes(), app].concat()).unwrap();
    login(server.wire(), "admin").exchange("ACL LOAD", "+OK");
    let mut app = login(server.wire(), "app");
    for command in [r#"INCR "\xff\xa0""#, "INCR (a)", "INCR *", "INCR ''", "DEL b)", "PUBLISH c) x"] {
        check(&mut app, &format!("{command}; {CALL} {command}"), ":; :");
    }
    for command in [r#"INCR "\xfe\xa0""#, "DEL (a)", "INCR b", "PUBLISH c x"] {
        check(&mut app, &format!("{command}; {CALL} {command}"), &format!("-NOPERM; {DENIED}"));
    }
}

#[test]
fn sources_and_arguments_are_hidden_from_other_users() {
    let _watchdog = Watchdog::minutes(5, "sources_and_arguments_are_hidden_from_other_users");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{ADMIN}user app on >app ~a +@all\nuser spy on >spy ~s +@all\n"));
    let [mut admin, mut app, mut spy] = ["admin", "app", "spy"].map(|user| login(server.wire(), user));
    admin.exchange("CONFIG SET slowlog-log-slower-than 0", "+OK");
    check(&mut admin, r#"EVAL "return redis.call('FLUSHALL') -- HIDDEN" 1 HIDDEN HIDDEN"#, "+OK");
    let sha = load(&mut app, "return 'HIDDEN'");
    app.exchange(&format!("{CALL} GET HIDDEN; EVAL HIDDEN 0; EVAL error(ARGV[1]) 0 HIDDEN"), "-ERR; -ERR; -ERR");
    app.exchange("EVAL return{err=ARGV[1]} 0 HIDDEN", "-HIDDEN");
    assert_eq!(eval(&mut spy, "return #KEYS + #ARGV"), ":0");
    for request in ["SLOWLOG GET 99", "ACL LOG", "CLIENT LIST", "INFO everything", "STATEMENT 'SHOW HISTORY'"] {
        check(&mut spy, request, "");
        assert!(!spy.words().contains("HIDDEN"), "{request}");
    }
    for request in ["STATEMENT 'SHOW SLOWLOG'", "STATEMENT 'SHOW SCRIPTS'", &format!("SCRIPT SHOW {sha}")] {
        check(&mut spy, request, "-NOPERM");
        check(&mut admin, request, "");
        assert!(admin.words().contains("HIDDEN"), "{request}");
    }
    assert!(!server.log().contains("HIDDEN") && admin.say("SLOWLOG GET 99").contains("HIDDEN"));
}
