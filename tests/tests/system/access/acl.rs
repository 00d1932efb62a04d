//! ACL files: loading, reloading while clients are connected, and the `ACL` command.

use super::secret;
use crate::scripts::LONG_TIMEOUT;
use skink_tests::cluster::wait_until;
use skink_tests::{Cluster, RedisServer, Server, Watchdog, Wire};
use std::path::Path;

const ADMIN: &str = "user admin on >admin ~* +@all\n";
const OK: &str = "+OK\\r\\n";

/// Starts a server whose ACL file is `users` in `folder`.
pub(super) fn start(folder: &Path, users: &str) -> Server {
    Server::start(&[LONG_TIMEOUT, &["--acl-file", secret(folder, "users", users).to_str().unwrap()]].concat())
}

/// Authenticates as a user whose password is its name.
pub(super) fn login(mut wire: Wire, user: &str) -> Wire {
    assert_eq!(wire.say(&format!("AUTH {user} {user}")), OK);
    wire
}

/// Checks that the reply to each request contains the given text.
fn check(wire: &mut Wire, dialogue: &[(&str, &str)]) {
    for (request, expected) in dialogue {
        let reply = wire.insist_on(request);
        assert!(reply.contains(expected), "{request}: {reply}");
    }
}

#[test]
fn file_without_default_user_leaves_nothing_open() {
    let _watchdog = Watchdog::minutes(5, "file_without_default_user_leaves_nothing_open");
    let folder = tempfile::tempdir().unwrap();
    // The hash of `abc`.
    let hash = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    let server = start(folder.path(), &format!("{ADMIN}user app on #{hash} +acl|whoami\nuser old off >old +@all\n"));
    check(
        &mut server.wire(),
        &[
            ("GET k", "-NOAUTH"),
            ("ACL WHOAMI", "-NOAUTH"),
            ("AUTH admin", "-WRONGPASS"),
            ("AUTH default any", "-WRONGPASS"),
            ("AUTH old old", "-WRONGPASS"),
            (&format!("AUTH app {hash}"), "-WRONGPASS"),
            ("HELLO 3 AUTH app abc", "proto"),
            ("ACL WHOAMI", "\\napp\\r"),
            ("RESET", "+RESET"),
            ("ACL WHOAMI", "-NOAUTH"),
            ("AUTH admin admin", OK),
            ("ACL LIST", "user default off resetchannels -@all"),
            ("ACL GETUSER app", hash),
        ],
    );
    wait_until("the warning", || server.log().contains("has a password in plain text"), || server.log());
}

#[test]
fn server_does_not_start_with_an_invalid_or_open_file() {
    let _watchdog = Watchdog::minutes(5, "server_does_not_start_with_an_invalid_or_open_file");
    let folder = tempfile::tempdir().unwrap();
    for (users, options, expected) in [
        ("user a on >a ~* +@all -flush", &[][..], "line 1, column 29: the file may be truncated"),
        ("# Nobody.\n", &[], "defines no user"),
        ("user a on >a\nuser b on nopass\n", &["--listen", "0.0.0.0:0"], "line 2, column 11: this user needs no pass"),
        (ADMIN, &["--password-file", "passwords"], "cannot be combined"),
    ] {
        let path = secret(folder.path(), "users", users);
        let options = [&["--acl-file", path.to_str().unwrap()], options].concat();
        let refusal = Server::try_on(&folder.path().join("data"), &options).err().expect("a refusal");
        assert!(refusal.text.contains(expected), "{}", refusal.text);
    }
}

#[test]
fn removed_and_disabled_users_lose_their_idle_connections() {
    let _watchdog = Watchdog::minutes(5, "removed_and_disabled_users_lose_their_idle_connections");
    let folder = tempfile::tempdir().unwrap();
    let others = "user default on nopass +ping\nuser ann on >ann +@all\nuser bob on >bob +@all\n";
    let server = start(folder.path(), &format!("{ADMIN}{others}"));
    let [mut admin, mut ann, mut bob] = ["admin", "ann", "bob"].map(|user| login(server.wire(), user));
    let mut anonymous = server.wire();
    check(&mut anonymous, &[("PING", "+PONG"), ("GET k", "-NOPERM")]);
    // An earlier change must not use up the wake-up of an idle connection.
    secret(folder.path(), "users", &format!("{others}{ADMIN}"));
    assert_eq!(admin.say("ACL LOAD"), OK);
    secret(folder.path(), "users", &format!("{ADMIN}user bob off >bob +@all\n"));
    assert_eq!([ann.rest(), bob.rest(), anonymous.rest()], [b""; 3]);
    check(&mut admin, &[("PING", "+PONG")]);
    // Nothing that follows the removal in a pipeline is executed.
    secret(folder.path(), "users", "user ann on >ann ~* +@all\n");
    let _ = admin.try_send(&skink_tests::wire::pipeline(&["ACL LOAD", "SET k v"]));
    admin.rest();
    check(&mut login(server.wire(), "ann"), &[("EXISTS k", ":0")]);
}

#[test]
fn invalid_file_leaves_the_previous_users_in_force() {
    let _watchdog = Watchdog::minutes(5, "invalid_file_leaves_the_previous_users_in_force");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{ADMIN}user ann on >ann ~* +@all -flushall\n"));
    let [mut admin, mut ann] = ["admin", "ann"].map(|user| login(server.wire(), user));
    for (users, position) in [
        (format!("{ADMIN}user ann on >ann ~* +@all"), "line 2, column 26"),
        (format!("{ADMIN}user ann on >ann ~* +@all -flushal\n"), "line 2, column 27"),
        (format!("{ADMIN}\0\0\0\0\n"), "line 2, column 1"),
        (String::new(), "line 1, column 1"),
    ] {
        secret(folder.path(), "users", &users);
        check(&mut admin, &[("ACL LOAD", position)]);
        check(&mut ann, &[("AUTH ann ann", OK), ("SET k v", OK), ("FLUSHALL", "-NOPERM")]);
        wait_until("the warning", || server.log().contains(position), || server.log());
    }
    let alarms = || String::from_utf8(login(server.wire(), "admin").call(&[b"STATEMENT", b"SHOW ALARMS"])).unwrap();
    wait_until("the alarm", || alarms().contains("users_invalid"), alarms);
    secret(folder.path(), "users", ADMIN);
    wait_until("the alarm to clear", || !alarms().contains("users_invalid"), alarms);
}

#[test]
fn changed_rules_bind_open_connections_transactions_and_exports() {
    let _watchdog = Watchdog::minutes(5, "changed_rules_bind_open_connections_transactions_and_exports");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{ADMIN}user ann on >ann ~* +@all\n"));
    let mut admin = login(server.wire(), "admin");
    let [mut keys, mut commands, mut export] = [(); 3].map(|()| login(server.wire(), "ann"));
    check(&mut keys, &[("MULTI", OK), ("SET a 1", "+QUEUED"), ("SET b 1", "+QUEUED")]);
    check(&mut commands, &[("MULTI", OK), ("INCR a", "+QUEUED")]);
    check(&mut export, &[("SET c 1", OK), ("EXPORT BEGIN", ":1")]);
    secret(folder.path(), "users", &format!("{ADMIN}user ann on >another ~a +@all -incr\n"));
    assert_eq!(admin.say("ACL LOAD"), OK);
    for wire in [&mut keys, &mut commands] {
        check(wire, &[("EXEC", "-EXECABORT Transaction discarded because of: NOPERM"), ("EXISTS a", ":0")]);
    }
    check(&mut export, &[("EXPORT NEXT 0", "-NOPERM"), ("GET c", "-NOPERM")]);
}

#[test]
fn ignored_denials_cause_no_write() {
    let _watchdog = Watchdog::minutes(5, "ignored_denials_cause_no_write");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), "user ann on >ann ~a +@all -select\n");
    check(
        &mut login(server.wire(), "ann"),
        &[
            ("WATCH b", "-NOPERM"),
            ("MULTI", OK),
            ("SET a 1", "+QUEUED"),
            ("EXEC", "-EXECABORT"),
            ("MULTI", OK),
            ("SET a 1", "+QUEUED"),
            ("SET b 1", "-NOPERM"),
            ("EXEC", "-EXECABORT"),
            ("EXISTS a", ":0"),
            ("SELECT 1", "-NOPERM"),
            ("SET a 1", "last SELECT failed"),
        ],
    );
}

#[test]
fn log_shows_denials_but_hides_keys_that_the_reader_may_not_see() {
    let _watchdog = Watchdog::minutes(5, "log_shows_denials_but_hides_keys_that_the_reader_may_not_see");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{ADMIN}user ann on >ann ~a +get +acl\n"));
    let [mut admin, mut ann] = ["admin", "ann"].map(|user| login(server.wire(), user));
    check(&mut ann, &[("AUTH bob hunter2", "-WRONGPASS"), ("PING", "-NOPERM"), ("GET secret", "-NOPERM")]);
    let (all, some) = (admin.say("ACL LOG"), ann.say("ACL LOG"));
    assert!(all.starts_with("*3") && ["secret", "ping", "bob"].iter().all(|it| all.contains(it)), "{all}");
    // Client libraries parse this field like a line of CLIENT LIST.
    assert!(all.matches(" tot-mem=").count() == 3 && all.contains(" cmd=get user=ann "), "{all}");
    assert!(some.starts_with("*3") && !some.contains("secret") && !all.contains("hunter2"), "{some}");
    check(
        &mut admin,
        &[
            ("INFO", "acl_access_denied_auth:1\\r\\nacl_access_denied_cmd:1\\r\\nacl_access_denied_key:1\\r"),
            ("ACL LOG RESET", OK),
            ("ACL DRYRUN ann GET a", OK),
            ("ACL DRYRUN ann GET b", "no permissions to access"),
            ("ACL DRYRUN ann STATEMENT CHECKPOINT", "no permissions to run"),
            ("ACL LOG", "*0"),
            ("ACL GENPASS", "$64\\r"),
        ],
    );
}

#[test]
fn tools_work_with_the_documented_permissions() {
    let _watchdog = Watchdog::minutes(5, "tools_work_with_the_documented_permissions");
    let folder = tempfile::tempdir().unwrap();
    let users = "user monitor on >monitor +info\nuser exporter on >exporter %R~* +export\n\
                 user copier on >copier %R~* +backup\n\
                 user importer on >importer %W~app:* +time +exists +set\nuser app on >app ~app:* +@all\n\
                 user restorer on >restorer %W~app:* +time +exists +restore\n\
                 user careful on >careful ~app:* +time +exists +@write +@transaction +pexpiretime -@dangerous\n";
    let server = start(folder.path(), users);
    let run = |user: &str, arguments: &[&str]| {
        let password = secret(folder.path(), "password", user);
        let flag = if arguments[0] == "backup" { "--from" } else { "--connect" };
        let access = [flag, server.address(), "--user", user, "--password-file", password.to_str().unwrap()];
        skink_tests::server::run([arguments, &access].concat())
    };
    let backup = folder.path().join("backup");
    let [own, foreign] = ["app:1", "other"]
        .map(|key| secret(folder.path(), key, &format!("{{\"key\":\"{key}\",\"value\":\"imported\"}}\n")));
    let lists = [1, 2].map(|key| format!(r#"{{"key":"app:list{key}","type":"list","value":["a"]}}"#)).join("\n");
    let lists = secret(folder.path(), "lists", &lists);
    let lists = ["import", lists.to_str().unwrap(), "--existing", "replace"];
    for (user, arguments, code, expected) in [
        ("restorer", &lists[..], 0, "imported 2 keys"),
        ("careful", &lists, 0, "imported 2 keys"),
        ("importer", &lists, 1, "NOPERM"),
        ("importer", &["import", own.to_str().unwrap()][..], 0, ""),
        ("importer", &["import", foreign.to_str().unwrap()], 1, "NOPERM"),
        ("exporter", &["export"], 0, "imported"),
        ("app", &["export"], 1, "permission to read all keys"),
        ("copier", &["backup", "--to", backup.to_str().unwrap()], 0, ""),
        ("app", &["backup", "--to", backup.to_str().unwrap()], 1, "permission to read all keys"),
        ("monitor", &["status"], 0, ""),
    ] {
        let ended = run(user, arguments);
        assert!(ended.code == Some(code) && ended.text.contains(expected), "{user} {arguments:?}: {ended:?}");
    }
}

#[test]
fn replicas_with_different_users_raise_an_alarm() {
    let _watchdog = Watchdog::minutes(5, "replicas_with_different_users_raise_an_alarm");
    let folder = tempfile::tempdir().unwrap();
    let users = format!("user default on nopass ~* +@all\n{ADMIN}");
    let paths = ["1", "2", "3"].map(|name| secret(folder.path(), name, &users));
    let certificates = skink_tests::Certificates::create();
    let shared = certificates.path("replica-1.pem");
    let options = paths.each_ref().map(|path| ["--acl-file", path.to_str().unwrap(), "--peer-cert", &shared]);
    let cluster = Cluster::start_each([&options[0], &options[1], &options[2]]);
    let alarms = || format!("{:?}", cluster.show(1, "ALARMS"));
    secret(folder.path(), "3", &format!("{users}user ann on >ann\n"));
    wait_until("an alarm on every replica", || alarms().matches("users_differ").count() == 3, alarms);
    assert!(alarms().contains("from those of replica 3"), "{}", alarms());
    // Comments and the order of lines do not count.
    secret(folder.path(), "3", &format!("# Reordered.\n{ADMIN}user default on nopass allkeys +@all\n"));
    wait_until("the alarms to clear", || !alarms().contains("users_differ"), alarms);
}

#[test]
fn clients_are_listed_and_killed_by_user() {
    let _watchdog = Watchdog::minutes(5, "clients_are_listed_and_killed_by_user");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{ADMIN}user app on >app ~app:* +@all -@admin\n"));
    let [mut admin, mut app] = ["admin", "app"].map(|user| login(server.wire(), user));
    check(&mut admin, &[("CONFIG SET slowlog-log-slower-than 0", OK), ("ACL SETUSER ann >hidden", "-ERR")]);
    check(&mut app, &[("CLIENT INFO", " user=app "), ("CLIENT KILL USER admin", "-NOPERM"), ("GET hidden", "-NOPERM")]);
    let slow_log = admin.say("SLOWLOG GET");
    assert!(slow_log.contains("SETUSER") && !slow_log.contains("hidden"), "{slow_log}");
    check(
        &mut admin,
        &[
            ("INFO commandstats", "cmdstat_get:calls=0,usec=0,usec_per_call=0.00,rejected_calls=1,"),
            ("CLIENT LIST", " user=app "),
            ("CLIENT KILL USER nobody", "-ERR No such user"),
            ("CLIENT KILL USER app", ":1"),
        ],
    );
    assert_eq!(app.rest(), b"");
}

#[test]
fn range_delete_is_as_dangerous_as_a_flush() {
    let _watchdog = Watchdog::minutes(5, "range_delete_is_as_dangerous_as_a_flush");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), "user app on >app ~* +@all -@dangerous\n");
    let mut wire = login(server.wire(), "app");
    check(&mut wire, &[("SET a 1", OK)]);
    for text in ["DELETE WHERE KEY LIKE '%'", "BEGIN; DELETE WHERE KEY >= 'a'; COMMIT"] {
        assert!(wire.call(&[b"STATEMENT", text.as_bytes()]).starts_with(b"-NOPERM"), "{text}");
    }
    check(&mut wire, &[("DEL a", ":1")]);
}

#[test]
fn transaction_changes_the_connection_only_if_it_commits() {
    let _watchdog = Watchdog::minutes(5, "transaction_changes_the_connection_only_if_it_commits");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{ADMIN}user ann on >ann ~* +@all\n"));
    let mut wire = login(server.wire(), "ann");
    let queue =
        [("MULTI", OK), ("AUTH admin admin", "+QUEUED"), ("CLIENT SETNAME new", "+QUEUED"), ("SET a 1", "+QUEUED")];
    let unchanged = [("ACL WHOAMI", "ann"), ("CLIENT GETNAME", "$-1"), ("EXISTS a", ":0")];
    let cases: [(&[_], &[_]); 4] = [
        (&[], &[("DISCARD", OK)]),
        (&[], &[("SELECT 99", ""), ("DISCARD", OK)]),
        (&[], &[("NOTHING", "-ERR"), ("EXEC", "-EXECABORT")]),
        (&[("WATCH b", OK), ("SET b 1", OK)], &[("EXEC", "*-1")]),
    ];
    for (before, end) in cases {
        check(&mut wire, &[before, &queue, end, &unchanged].concat());
    }
    check(&mut wire, &queue);
    // A request in the same pipeline must already see the changes.
    wire.send(b"EXEC\r\nACL WHOAMI\r\nCLIENT GETNAME\r\nQUIT\r\n");
    assert_eq!(wire.rest(), b"*3\r\n+OK\r\n+OK\r\n+OK\r\n$5\r\nadmin\r\n$3\r\nnew\r\n+OK\r\n");

    let mut guesser = login(server.wire(), "ann");
    check(&mut guesser, &[&[("MULTI", OK)][..], &[("AUTH admin wrong", "+QUEUED"); 100]].concat());
    check(
        &mut guesser,
        &[("AUTH admin admin", "+QUEUED"), ("EXEC", "too many wrong passwords"), ("ACL WHOAMI", "ann")],
    );
}

#[test]
fn statements_do_not_bypass_a_denied_category() {
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{ADMIN}user app on >app ~* +@all -@hash\n"));
    let [mut admin, mut app] = ["admin", "app"].map(|user| login(server.wire(), user));
    admin.exchange("HSET h f secret", ":1");
    for text in ["READ 'h' LIMIT 1", "READ 'h' DESC", "READ f FROM 'h'", "UPSERT 'h' SET f = 1", "DELETE f FROM 'h'"] {
        for text in [text.to_string(), format!("{text}; {text}"), format!("BEGIN; {text}; COMMIT")] {
            let plain = String::from_utf8(app.call(&[b"STATEMENT", text.as_bytes()])).unwrap();
            let rows = String::from_utf8(app.call(&[b"STATEMENT", b"ROWS", text.as_bytes()])).unwrap();
            assert!(plain.contains("-NOPERM") && !plain.contains("secret") && !rows.contains("secret"), "{text}");
        }
    }
    assert!(admin.say("HGET h f").contains("secret"));
}

#[test]
fn statements_show_only_the_types_that_the_user_may_read() {
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), "user app on >app ~* +@all -hgetall\n");
    let mut wire = server.wire();
    check(&mut wire, &[("AUTH app app", OK), ("HSET h f secret", ":1"), ("RPUSH l public", ":1")]);
    for text in ["READ 'h', 'l'", "READ 'h'; READ 'l'", "BEGIN; READ 'h'; READ 'l'; COMMIT"] {
        let reply = String::from_utf8(wire.call(&[b"STATEMENT", b"ROWS", text.as_bytes()])).unwrap();
        assert!(reply.contains("public") && !reply.contains("secret"), "{reply}");
    }
}

#[test]
fn blocked_client_needs_its_permissions_when_it_is_woken() {
    let _watchdog = Watchdog::minutes(5, "blocked_client_needs_its_permissions_when_it_is_woken");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{ADMIN}user app on >app ~l +@all\nuser old on >old ~l +@all\n"));
    let [mut admin, mut app, mut old] = ["admin", "app", "old"].map(|user| login(server.wire(), user));
    [&mut app, &mut old].into_iter().for_each(|wire| wire.exchange("BLPOP l m 0; BLPOP l 0", "-NOPERM"));
    let info = || login(server.wire(), "admin").say("INFO clients");
    wait_until("both to block", || info().contains("blocked_clients:2"), info);
    secret(folder.path(), "users", &format!("{ADMIN}user app on >app ~m +@all\n"));
    admin.exchange("ACL LOAD; RPUSH l a", "+OK; :1");
    app.exchange("PING", "-NOPERM; +PONG");
    assert_eq!(old.rest(), b"");
    admin.exchange("BLPOP l 0", "*2 l a");
}

#[test]
#[ignore = "needs redis8-server and valkey-server"]
fn file_saved_by_current_redis_or_valkey_loads() {
    let _watchdog = Watchdog::minutes(5, "file_saved_by_current_redis_or_valkey_loads");
    for (program, own_rule) in
        [("redis8-server", "-@array"), ("valkey-server", "db=0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15")]
    {
        let folder = tempfile::tempdir().unwrap();
        let file = secret(folder.path(), "saved", "");
        let redis = RedisServer::start_program(program, &["--aclfile", file.to_str().unwrap()]);
        let mut theirs = redis.wire();
        for (request, prefix) in [("COMMAND LIST", ""), ("ACL CAT", "@")] {
            theirs.exchange(request, "");
            for name in theirs.words().split(' ').skip(1) {
                theirs.exchange(&format!("ACL SETUSER -{prefix}{name} +@all -{prefix}{name}"), "+OK");
            }
        }
        let rules = "on >app skip-sanitize-payload ~a &c +@all -del -debug +debug|sleep +select|0 (%R~b +get) ()";
        theirs.exchange(&format!("ACL SETUSER app {rules} {own_rule}; ACL SAVE"), "+OK; +OK");
        let server = start(folder.path(), &std::fs::read_to_string(&file).unwrap());
        for wire in [theirs, server.wire()] {
            let mut wire = login(wire, "app");
            wire.exchange("SELECT 1; SET a 1; DEL a; SET b 1; PUBLISH d m", "+OK; +OK; -NOPERM; -NOPERM; -NOPERM");
            wire.exchange("EVAL return(redis.call('get','b')or(7)) 0; EVAL redis.call('del','a') 0", ":7; -");
        }
    }
}
