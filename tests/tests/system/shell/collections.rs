//! Statements on collections.

use skink_tests::collections::{execute, fill};
use skink_tests::server::run;
use skink_tests::{Server, Watchdog};

#[test]
fn statements_know_every_type() {
    let _watchdog = Watchdog::minutes(5, "statements_know_every_type");
    let server = Server::start(&[]);
    execute(
        &server,
        ["HSET h b 1 a 2", "RPUSH l x y", "SADD s m", "ZADD z 2 b 0.5 a", "XADD x 1-1 f 1 g 2", "SET t abc"],
    );
    fill(&server, "big", 0..1100);
    for (mode, statement, expected) in [
        ("table", "READ 'h'", "'h': hash, 2 fields, revision "),
        ("list", "READ 'h'", "field|value\nb|1\na|2\n"),
        ("csv", "READ STALE 'l'", "index,value\n0,x\n1,y\n"),
        ("json", "READ 'z'", r#"[{"member":"a","score":"0.5"},{"member":"b","score":"2"}]"#),
        ("list", "READ 's', 't', 'none', 'x'", "never\nkey|member\ns|m\nkey|id|fields\nx|1-1|f = '1', g = '2'\n"),
        ("list", "READ 'big:hash'", "showing 1,000 of the 1,100 fields of 'big:hash'; use HSCAN"),
        ("list", "READ 'big:stream'", "showing 1,000 of the 1,100 entries"),
        ("list", "READ WHERE KEY > 's'", "|never|string|3\nx|(1 entry)|"),
        ("list", "READ WHERE KEY = 'big:zset'", "|never|zset|1100\n"),
        ("json", "STATEMENT \"READ WHERE KEY = 'h'\"", r#"[["h",["hash",2]]]"#),
        ("json", "STATEMENT \"READ 'h', 'none', 't'\"", r#"[["hash",2],null,"abc"]"#),
        ("list", "READ 'h' DESC", "field|value\na|2\nb|1\n"),
        ("list", "READ 'l' LIMIT 1 DESC", "index|value\n1|y\n"),
        ("list", "READ 't' LIMIT 1", "\nt|abc|"),
        ("list", "READ ORDER BY SIZE LIMIT 2", "key|type|bytes|elements\nl|list|2|2\nt|string|3|"),
        ("list", "READ WHERE KEY LIKE 'big:h%' ORDER BY SIZE DESC LIMIT 2", "elements\nbig:hash|hash|"),
        ("list", "UPDATE 'h' = 'v'", "WRONGTYPE the key holds a hash; use READ field FROM 'key', UPDATE 'key' SET"),
        ("list", "UPSERT 't' SET f = 1", "WRONGTYPE the key holds a string; use READ 'key', UPDATE 'key' = "),
        ("list", "BEGIN; READ f FROM 'l'; COMMIT", "at command 1: the key holds a list; use READ 'key' LIMIT"),
        ("list", "BEGIN; READ 's'; DELETE 's', 'h'; READ 's'; COMMIT", "member\nm\ndeleted\n2\nkey|value"),
        ("list", "DELETE WHERE KEY LIKE 'big:%'", "deleted\n5\n"),
    ] {
        let shown = run(["shell", "--connect", server.address(), "-c", &format!(".mode {mode}\n{statement}")]).text;
        assert!(shown.contains(expected), "{statement}: {shown}");
    }
}

/// Returns what the shell prints for a text, as a list.
fn list(server: &Server, text: &str) -> String {
    run(["shell", "--connect", server.address(), "-c", &format!(".mode list\n{text}")]).text
}

#[test]
fn limit_and_desc_select_either_end() {
    let _watchdog = Watchdog::minutes(5, "limit_and_desc_select_either_end");
    let server = Server::start(&[]);
    for len in [5, 1100] {
        fill(&server, &len.to_string(), 0..len);
        for name in ["hash", "list", "set", "zset", "stream"] {
            let rows = |options: &str| {
                let shown = list(&server, &format!("READ '{len}:{name}' {options}"));
                Vec::from_iter(shown.lines().skip(1).map(String::from))
            };
            let mut all = rows(if len == 5 { "" } else { "LIMIT 2000" });
            assert_eq!(all.len(), (0..len).count(), "{name}");
            assert_eq!(rows("LIMIT 3"), all[..3]);
            all.reverse();
            assert_eq!(rows("DESC LIMIT 3"), all[..3]);
            assert_eq!(rows("LIMIT 0"), all[..0]);
        }
    }
}

#[test]
fn size_is_bytes_for_every_type() {
    let _watchdog = Watchdog::minutes(5, "size_is_bytes_for_every_type");
    let server = Server::start(&[]);
    let (long, many) = (format!("HSET long f {}", "v".repeat(9000)), format!("RPUSH many{}", " x".repeat(7000)));
    execute(&server, [long.as_str(), many.as_str(), "SETRANGE text 7999 x", "SADD small a b c"]);
    let shown = list(&server, "READ ORDER BY SIZE DESC LIMIT 3");
    let keys = Vec::from_iter(shown.lines().filter_map(|line| line.split('|').next()));
    assert_eq!(keys, ["key", "long", "text", "many"], "{shown}");
}

#[test]
fn hashes_are_rows() {
    let _watchdog = Watchdog::minutes(5, "hashes_are_rows");
    let server = Server::start(&[]);
    let created = list(&server, "CREATE 'u' SET name = 'Ann', age = 30, X'ff' = '' EXPIRE 2h; READ age FROM 'u'");
    let revision = created.lines().last().unwrap().split('|').nth(1).unwrap();
    for (text, expected) in [
        ("CREATE 'u' SET age = 1", "KEYEXISTS"),
        ("UPDATE 'none' SET age = 1", "NOTFOUND"),
        ("BEGIN; UPDATE 'u' SET age = 1; CREATE 'u' SET age = 2; COMMIT", "rolled back at command 2"),
        ("READ age, X'ff' FROM 'u'", "age|X'ff'|revision|expires in\n30||#|"),
        ("UPDATE 'u' SET age = 31 IF REVISION = #", "OK"),
        ("UPDATE 'u' SET age = 32 IF REVISION = #", "CONDITIONFAILED"),
        ("DELETE age FROM 'u' IF REVISION = #", "CONDITIONFAILED"),
        ("READ name, age FROM 'u'", "Ann|31|"),
        ("EXPIRE u 999 XX", "1"),
        ("UPSERT 'u' SET age = 32 EXPIRE NEVER; READ age FROM 'u'", "|never"),
        ("EXPLAIN DELETE age FROM 'u'", "write 'u'"),
        (".mode json\nSTATEMENT \"READ age, x FROM 'u'; READ age FROM 'none'\"", r#"[["32",null],null]"#),
        (".mode json\nREAD revision FROM 'u'", r#"[{"'revision'":null,"revision":"#),
        ("DELETE name, age, X'ff', x FROM 'u'; COUNT", "deleted\n3\ncount\n0"),
        ("BEGIN; UPSERT 'u' SET a = 1 EXPIRE 2h; UPDATE 'u' SET b = 2; READ a, b FROM 'u'; COMMIT", "\n1|2|"),
        ("PERSIST u", "1"),
    ] {
        let shown = list(&server, &text.replace('#', revision));
        assert!(shown.contains(&expected.replace('#', revision)), "{text}: {shown}");
    }
}
