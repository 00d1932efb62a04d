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
        ("list", "READ 's', 't', 'none', 'x'", "never\nkey|member\ns|m\nkey|id|field|value\nx|1-1|f|1\nx|1-1|g|2\n"),
        ("list", "READ 'big:hash'", "showing 1,000 of the 1,100 fields of 'big:hash'; use HSCAN"),
        ("list", "READ 'big:stream'", "showing 1,000 of the 1,100 entries"),
        ("list", "READ WHERE KEY > 's'", "|never|string|3\nx|(1 entry)|"),
        ("list", "READ WHERE KEY = 'big:zset'", "|never|zset|1100\n"),
        ("json", "STATEMENT \"READ WHERE KEY = 'h'\"", r#"[["h",["hash",2]]]"#),
        ("json", "STATEMENT \"READ 'h', 'none', 't'\"", r#"[["hash",2],null,"abc"]"#),
        ("list", "UPDATE 'h' = 'v'", "WRONGTYPE"),
        ("list", "BEGIN; READ 's'; DELETE 's', 'h'; READ 's'; COMMIT", "member\nm\ndeleted\n2\nkey|value"),
        ("list", "DELETE WHERE KEY LIKE 'big:%'", "deleted\n5\n"),
    ] {
        let shown = run(["shell", "--connect", server.address(), "-c", &format!(".mode {mode}\n{statement}")]).text;
        assert!(shown.contains(expected), "{statement}: {shown}");
    }
}
