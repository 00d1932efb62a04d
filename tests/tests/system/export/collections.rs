//! Export and import of collections.

use super::{calls, fail, query, start, succeed};
use skink_tests::cluster::wait_until;
use skink_tests::collections::{contents, execute, fill};
use skink_tests::{Server, Watchdog};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

#[test]
fn every_type_round_trips() {
    let _watchdog = Watchdog::minutes(5, "every_type_round_trips");
    let [source, target] = [(); 2].map(|()| Server::start(&["--max-value-mb", "1"]));
    fill(&source, "large", 0..1000);
    fill(&source, "medium", 0..300);
    fill(&source, "small", 0..3);
    let script = "ZADD scores -inf a inf b -0 c 5e-324 d 1.7976931348623157e308 e 0.1 f 100 g
        XGROUP CREATE large:stream a 0
        XGROUP CREATE large:stream b 100
        XGROUP CREATECONSUMER large:stream b idle
        XREADGROUP GROUP a ann COUNT 300 STREAMS large:stream >
        XREADGROUP GROUP b bob COUNT 300 STREAMS large:stream >
        XCLAIM large:stream a cid 0 200-1 999-1 TIME 12345 RETRYCOUNT 7 FORCE
        XDEL large:stream 200-1 201-1 999-1
        XTRIM large:stream MINID 110
        XGROUP CREATE small:stream a 0
        XREADGROUP GROUP a ann STREAMS small:stream >
        XTRIM small:stream MAXLEN 0
        XGROUP CREATE new a $ MKSTREAM
        XADD emptied MAXLEN 0 5-5 f v
        XADD full 18446744073709551615-18446744073709551615 f 1 f 2
        XGROUP CREATE extreme a 0 MKSTREAM ENTRIESREAD 9223372036854775807
        XSETID extreme 1 ENTRIESADDED 9223372036854775807
        XADD extreme 5 f v
        XADD extreme 6 f v
        XREADGROUP GROUP a ann COUNT 1 STREAMS extreme >
        XCLAIM extreme a bob 0 5 RETRYCOUNT 9223372036854775807
        XCLAIM extreme a bob 0 5
        XDEL extreme 6
        XSETID extreme 5
        EXPIRE large:list 100000
        EXPIRE small:set 100000
        MOVE large:zset 3";
    execute(&source, script.lines());
    let (binary, longest): (Vec<u8>, _) = ((0..=255).collect(), vec![b'"'; 1 << 20]);
    for request in [
        &[&b"RPUSH"[..], &binary.repeat(16), b"", &longest, &binary][..],
        &[b"HSET", b"", &binary, &longest, b"", b""],
        &[b"SADD", b"set", &longest[..1 << 18], &binary],
        &[b"XADD", b"stream", b"*", &binary, &longest],
    ] {
        assert!(!source.wire().call(request).starts_with(b"-"));
    }
    assert!(source.wire().call(&[b"RPUSH", b"k", &vec![0; longest.len() + 1]]).starts_with(b"-ERR the value"));
    let expected = contents(&source);
    // The second import replaces the keys of the first.
    for format in ["jsonl", "csv"] {
        let text = succeed(&source, &["export", "--format", format], "").out;
        assert_eq!(succeed(&target, &["import", "--existing", "replace"], &text).err, "imported 24 keys\n");
        let actual = contents(&target);
        assert_eq!(actual.len(), expected.len());
        actual.iter().zip(&expected).for_each(|(a, b)| assert!(a == b, "{format}: {}", b.1.escape_ascii()));
    }
}

#[test]
fn pages_ignore_later_writes() {
    let _watchdog = Watchdog::minutes(5, "pages_ignore_later_writes");
    let server = Server::start(&[]);
    fill(&server, "a", 0..1000);
    let before = succeed(&server, &["export"], "").out;
    let mut export = start(server.address(), &["export"]);
    let (mut output, mut text) = (BufReader::new(export.stdout.take().unwrap()), String::new());
    output.read_line(&mut text).unwrap();
    fill(&server, "a", 1000..1100);
    execute(&server, ["LPOP a:list 500", "DEL a:zset", "XTRIM a:stream MAXLEN 1", "CHECKPOINT"]);
    output.read_to_string(&mut text).unwrap();
    assert!(export.wait().unwrap().success() && text == before);
}

#[test]
fn collections_are_never_merged() {
    let _watchdog = Watchdog::minutes(5, "collections_are_never_merged");
    let server = Server::start(&[]);
    let input = r#"{"key":"a","type":"list","value":["1"]}
        {"key":"b","type":"list","value":["1"],"part":"1"}
        {"key":"b","type":"list","value":["2"],"part":"last:2"}
        {"key":"b","type":"list","value":["3"]}
        {"key":"c","type":"list","value":["1"],"part":"1","expires_at_ms":1500000000000}
        {"key":"c","type":"list","value":["2"],"part":"last:2","expires_at_ms":1500000000000}"#;
    let lists = || ["a", "b", "c"].map(|key| query::<Vec<String>>(&server, &format!("LRANGE {key} 0 -1")).concat());
    execute(&server, ["RPUSH a old", "RPUSH c old", "EXPIRE a 10000"]);
    assert!(fail(&server, &["import"], input).contains("\"a\" already exists"));
    for expected in ["imported 1 key; skipped 2 keys that already", "imported 0 keys; skipped 3 keys that already"] {
        let summary = succeed(&server, &["import", "--existing", "keep"], input).err;
        assert_eq!(summary, format!("{expected} existed; skipped 1 key that had expired\n"));
        assert_eq!(lists(), ["old", "12", "old"]);
    }
    succeed(&server, &["import", "--existing", "replace"], input);
    assert_eq!(lists(), ["1", "3", "old"]);
    assert_eq!(["TTL a", "DBSIZE"].map(|it| query::<i64>(&server, it)), [-1, 3]);
}

#[test]
fn small_collection_is_one_command() {
    let _watchdog = Watchdog::minutes(5, "small_collection_is_one_command");
    let server = Server::start(&[]);
    let mut worker = server.wire();
    worker.send(b"BLPOP list 0\r\n");
    let is_blocked = || query::<String>(&server, "INFO clients").contains("blocked_clients:1");
    wait_until("the worker to block", is_blocked, String::new);
    let input = r#"{"key":"list","type":"list","value":["a","a"],"part":"1","expires_at_ms":9000000000000}
        {"key":"list","type":"list","value":["b"],"part":"last:2","expires_at_ms":9000000000000}
        {"key":"set","type":"set","value":["a"]}
        {"key":"zset","type":"zset","value":[["a","-inf"],["b","0.1"]]}
        {"key":"hash","type":"hash","value":[["z","1"],["a","2","9000000000000"],["gone","3","1500000000000"]]}"#;
    assert_eq!(succeed(&server, &["import"], input).err, "imported 4 keys\n");
    assert_eq!(calls(server.wire(), ["restore", "exec"]), [4, 0]);
    assert_eq!(worker.words(), "*2 list a");
    let mut wire = server.wire();
    wire.exchange("LRANGE list 0 -1; PEXPIRETIME list; TTL set", "*2 a b; :9000000000000; :-1");
    wire.exchange("ZRANGE zset 0 -1 WITHSCORES; HGETALL hash", "*4 a -inf b 0.1; *4 z 1 a 2");
    wire.exchange("HPEXPIRETIME hash FIELDS 2 z a", "*2 :-1 :9000000000000");

    // `RESTORE` would refuse the first two, and delete the key of the third.
    let input = r#"{"key":"set","type":"set","value":["b","b"]}
        {"key":"hash","type":"hash","value":[["f","1"],["f","2"]]}
        {"key":"list","type":"hash","value":[["gone","3","1500000000000"]]}"#;
    let summary = succeed(&server, &["import", "--existing", "replace"], input).err;
    assert_eq!(summary, "imported 2 keys; skipped 1 key that had expired\n");
    wire.exchange("SMEMBERS set; HGETALL hash; LLEN list", "*1 b; *2 f 2; :2");
}

#[test]
fn unfinished_collection_never_gets_its_name() {
    let _watchdog = Watchdog::minutes(5, "unfinished_collection_never_gets_its_name");
    let server = Server::start(&[]);
    let elements: Vec<String> = (0..600).map(|it| format!("{it:01000}")).collect();
    let input = format!(r#"{{"key":"k","type":"list","value":{elements:?}}}"#);
    let arguments = ["import", "--existing", "replace"];
    for loses_staging_key in [false, true] {
        execute(&server, ["SET k old"]);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut import = start(&listener.local_addr().unwrap().to_string(), &arguments);
        let (mut stdin, bytes) = (import.stdin.take().unwrap(), input.as_bytes());
        let (client, upstream) = (listener.accept().unwrap().0, TcpStream::connect(server.address()).unwrap());
        super::migration::forward_next(listener, server.address().into());
        std::thread::scope(|scope| {
            scope.spawn(move || stdin.write_all(bytes).unwrap());
            scope.spawn(|| std::io::copy(&mut &upstream, &mut &client));
            // This is one transaction and a half.
            std::io::copy(&mut (&client).take(100_000), &mut &upstream).unwrap();
            let staging = || query::<Vec<String>>(&server, "KEYS k:*").pop();
            wait_until("the staging key", || staging().is_some(), String::new);
            assert!(query::<i64>(&server, &format!("TTL {}", staging().unwrap())) > 0);
            if loses_staging_key {
                execute(&server, [format!("DEL {}", staging().unwrap())]);
                drop(std::io::copy(&mut &client, &mut &upstream));
            }
            upstream.shutdown(Shutdown::Both).unwrap();
        });
        drop(client);
        assert_eq!(import.wait().unwrap().code(), Some(1));
        assert_eq!(query::<String>(&server, "GET k"), "old");
        succeed(&server, &arguments, &input);
        assert!(query::<Vec<String>>(&server, "LRANGE k 0 -1") == elements);
        assert_eq!(["TTL k", "DBSIZE"].map(|it| query::<i64>(&server, it)), [-1, 1]);
    }
}

#[test]
fn invalid_collections_write_nothing() {
    let _watchdog = Watchdog::minutes(5, "invalid_collections_write_nothing");
    let server = Server::start(&["--max-value-mb", "1"]);
    let (long, many) = (format!(r#"["{}"]"#, "x".repeat(1_100_000)), format!("[{}[]]", "[],".repeat(1_600_000)));
    for (value_type, value, reason) in [
        ("list", "[]", "JSON array"),
        ("list", "[1]", "JSON array"),
        ("list", &many, "too many elements"),
        ("list", r#"["a"],"part":"1""#, "part of a collection is missing"),
        ("list", r#"["a"],"part":"last:2""#, "part of a collection is missing"),
        ("tree", r#"["a"]"#, "`type` must be"),
        ("set", &long, "too long"),
        ("hash", r#"["a"]"#, "a field, a value and"),
        ("zset", r#"[["a","nan"]]"#, "a member and a score"),
        ("stream", r#"[["entry","1-1","f","v"]]"#, "last element"),
        ("stream", r#"[["entry","*","f","v"]]"#, "element 1"),
        ("stream", r#"[["entry","2-1","f","v"],["entry","1-1","f","v"]]"#, "element 2"),
        ("stream", r#"[["pending","1-1","g","c","0","1"]]"#, "element 1"),
    ] {
        let input =
            format!("{{\"key\":\"a\",\"value\":\"\"}}\n{{\"key\":\"k\",\"type\":\"{value_type}\",\"value\":{value}}}");
        let error = fail(&server, &["import"], &input);
        assert!(error.contains(reason), "{error}");
    }
    assert_eq!(query::<usize>(&server, "DBSIZE"), 0);
}
