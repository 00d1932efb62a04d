//! `skink export`, `skink import` and the `EXPORT` command.

mod collections;
mod deliveries;
mod follow;
mod gaps;
mod hazards;
mod migration;
mod rdb;
mod selection;
mod terminal;

use skink_tests::cluster::wait_until;
use skink_tests::{Server, Watchdog, Wire, binary};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

/// More keys than fit in a page of an export, a batch of an import, or a pipe.
const MANY: usize = 20_000;

/// The exit code and output of a run.
struct Ended {
    code: Option<i32>,
    out: String,
    err: String,
}

fn start(address: &str, arguments: &[&str]) -> Child {
    let mut command = Command::new(binary::skink());
    command.args(arguments).args(["--connect", address]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn run(server: &Server, arguments: &[&str], input: &str) -> Ended {
    run_at(server.address(), arguments, input)
}

fn run_at(address: &str, arguments: &[&str], input: &str) -> Ended {
    let mut child = start(address, arguments);
    let mut stdin = child.stdin.take().unwrap();
    let output = std::thread::scope(|scope| {
        scope.spawn(move || drop(stdin.write_all(input.as_bytes())));
        child.wait_with_output().unwrap()
    });
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Ended { code: output.status.code(), out: text(output.stdout), err: text(output.stderr) }
}

fn succeed(server: &Server, arguments: &[&str], input: &str) -> Ended {
    let ended = run(server, arguments, input);
    assert_eq!(ended.code, Some(0), "{arguments:?}: {}", ended.err);
    ended
}

fn fail(server: &Server, arguments: &[&str], input: &str) -> String {
    let ended = run(server, arguments, input);
    assert_eq!(ended.code, Some(1), "{arguments:?}: {}", ended.err);
    ended.err
}

/// Sets `MANY` keys to `value`.
fn fill(server: &Server, value: &str) {
    let pairs: Vec<(String, &str)> = (0..MANY).map(|number| (format!("key:{number:05}"), value)).collect();
    redis::cmd("MSET").arg(pairs).exec(&mut server.connect()).unwrap();
}

fn query<T: redis::FromRedisValue>(server: &Server, line: &str) -> T {
    let mut command = redis::Cmd::new();
    command.arg(line.split(' ').collect::<Vec<_>>()).query(&mut server.connect()).unwrap()
}

/// Returns how often a server has run each command.
fn calls<const N: usize>(mut wire: Wire, commands: [&str; N]) -> [usize; N] {
    let statistics = String::from_utf8(wire.call(&[b"INFO", b"commandstats"])).unwrap();
    commands.map(|name| {
        let rest = statistics.split_once(&format!("cmdstat_{name}:calls="));
        rest.map_or(0, |(_, rest)| rest.split(',').next().unwrap().parse().unwrap())
    })
}

#[test]
fn both_formats_round_trip_through_files_and_pipes() {
    let _watchdog = Watchdog::minutes(5, "both_formats_round_trip_through_files_and_pipes");
    let (source, target) = (Server::start(&[]), Server::start(&[]));
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(succeed(&target, &["import"], &succeed(&source, &["export"], "").out).err, "imported 0 keys\n");
    let (all_bytes, large): (Vec<u8>, _) = ((0..=255).collect(), vec![b'"'; 600 << 10]);
    let pairs: [(&[u8], &[u8]); 4] =
        [(b"", b""), (&all_bytes, &all_bytes), (b"a,\"b\"\r\n", "\u{e9}\n\n".as_bytes()), (b"large", &large)];
    redis::cmd("MSET").arg(&pairs).exec(&mut source.connect()).unwrap();
    query::<()>(&source, "SET lease v PXAT 9007199254740993");
    query::<()>(&source, "SET expired v PX 1");
    wait_until("the key to expire", || !query::<bool>(&source, "EXISTS expired"), String::new);

    for (name, format, start) in [("keys.jsonl", "jsonl", "{"), ("keys.csv", "csv", "key,value,")] {
        let path = folder.path().join(name);
        let path = path.to_str().unwrap();
        assert_eq!(succeed(&source, &["export", path], "").err, "exported 5 keys\n");
        let text = std::fs::read_to_string(path).unwrap();
        assert!(text.starts_with(start) && text == succeed(&source, &["export", "--format", format], "").out);
        for (file, input) in [(path, ""), ("-", text.as_str())] {
            query::<()>(&target, "FLUSHALL");
            assert_eq!(succeed(&target, &["import", file], input).err, "imported 5 keys\n");
            for (key, value) in pairs {
                assert!(redis::cmd("GET").arg(key).query::<Vec<u8>>(&mut target.connect()).unwrap() == value);
            }
            assert_eq!(query::<u64>(&target, "PEXPIRETIME lease"), 9_007_199_254_740_993);
        }
    }
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2);
}

#[test]
fn export_ignores_later_writes() {
    let _watchdog = Watchdog::minutes(5, "export_ignores_later_writes");
    let server = Server::start(&[]);
    fill(&server, "old");
    query::<()>(&server, "MOVE key:00000 9");
    let before = succeed(&server, &["export"], "").out;
    assert_eq!(before.lines().count(), MANY);

    // The export blocks on its full pipe while the state changes.
    let mut export = start(server.address(), &["export"]);
    let (mut output, mut text) = (BufReader::new(export.stdout.take().unwrap()), String::new());
    output.read_line(&mut text).unwrap();
    fill(&server, "new");
    for line in ["DEL key:19999", "CHECKPOINT", "FLUSHALL", "SET zebra new", "CHECKPOINT", "CHECKPOINT"] {
        query::<()>(&server, line);
    }
    output.read_to_string(&mut text).unwrap();
    assert!(export.wait().unwrap().success() && text == before);
}

#[test]
fn longest_keys_are_exported_and_imported() {
    let _watchdog = Watchdog::minutes(5, "longest_keys_are_exported_and_imported");
    let [source, target] = [(); 2].map(|()| Server::start(&[]));
    let prefix = "k".repeat((32 << 10) - ":stream".len());
    skink_tests::collections::fill(&source, &prefix, 0..40);
    query::<()>(&source, &format!("SET {prefix}:string value"));
    let exported = succeed(&source, &["export"], "").out;
    succeed(&target, &["import"], &exported);
    assert!(exported.contains(&prefix) && succeed(&target, &["export"], "").out == exported);
}

#[test]
fn damaged_input_writes_nothing() {
    let _watchdog = Watchdog::minutes(5, "damaged_input_writes_nothing");
    let server = Server::start(&["--max-value-mb", "1"]);
    fill(&server, "old");
    let exports = ["jsonl", "csv"].map(|format| succeed(&server, &["export", "--format", format], "").out);
    query::<()>(&server, "FLUSHALL");
    let file = tempfile::NamedTempFile::new().unwrap();
    let check = |input: &str, line: usize, reason: &str| {
        std::fs::write(file.path(), input).unwrap();
        for (file, input) in [(file.path().to_str().unwrap(), ""), ("-", input)] {
            let error = fail(&server, &["import", "--existing", "replace", file], input);
            assert!(error.contains(&format!("line {line} (byte ")) && error.contains(reason), "{error}");
        }
    };
    for text in &exports {
        let (last_line, last_start) = (text.lines().count(), text.trim_end().rfind('\n').unwrap() + 1);
        check(&text[..last_start], last_line, "truncated");
        check(&text.replace("key:19998", "key:19990"), last_line - 1, "wrong checksum");
    }
    check("", 1, "no rows");
    check(&format!("key,value\na,1\nb,{}\n", "x".repeat((1 << 20) + 1)), 3, "at most 1048576");
    assert_eq!(query::<usize>(&server, "DBSIZE"), 0);
    assert_eq!(succeed(&server, &["import"], &exports[0]).err, "imported 20,000 keys\n");
    assert_eq!(query::<usize>(&server, "DBSIZE"), MANY);
}

#[test]
fn existing_keys_change_only_on_request() {
    let _watchdog = Watchdog::minutes(5, "existing_keys_change_only_on_request");
    let server = Server::start(&[]);
    query::<()>(&server, "MSET b old c old");
    query::<()>(&server, "EXPIRE b 10000");
    let input = "key,value,expires_at_ms\na,new,\nc,new,1500000000000\nb,new,\n";
    let values = || query::<Vec<Option<String>>>(&server, "MGET a b c").into_iter().flatten().collect::<Vec<_>>();

    assert!(fail(&server, &["import"], input).contains("line 4: the key \"b\" already exists"));
    assert_eq!(values(), ["old", "old"]);
    let summary = succeed(&server, &["import", "--existing", "keep"], input).err;
    assert_eq!(summary, "imported 1 key; skipped 1 key that already existed; skipped 1 key that had expired\n");
    assert_eq!(values(), ["new", "old", "old"]);
    succeed(&server, &["import", "--existing", "replace"], input);
    assert_eq!(values(), ["new", "new", "old"]);
    assert_eq!(query::<i64>(&server, "TTL b"), -1);

    assert!(fail(&server, &["import"], "key,value\nd,1\nd,2\n").contains("skipped 1 key, first at line 3"));
    assert_eq!(query::<String>(&server, "GET d"), "1");
}

#[test]
fn expiry_in_wrong_unit_is_refused() {
    let _watchdog = Watchdog::minutes(5, "expiry_in_wrong_unit_is_refused");
    let server = Server::start(&[]);
    for (expiry, unit) in [
        (3600_u64, "relative TTL"),
        (1_900_000_000, "like seconds"),
        (1_900_000_000_000_000, "microseconds"),
        (1_900_000_000_000_000_000, "nanoseconds"),
    ] {
        let json = format!(r#"{{"key":"b","value":"1","expires_at_ms":{expiry}}}"#);
        for input in [format!("key,value,expires_at_ms\na,1,\nb,1,{expiry}\n"), json] {
            assert!(fail(&server, &["import"], &input).contains(unit), "{input}");
        }
    }
    assert_eq!(query::<usize>(&server, "DBSIZE"), 0);
    query::<()>(&server, "SET far v PXAT 1900000000000000");
    let (export, edited) = (succeed(&server, &["export"], "").out, ["import", "--ignore-checksums"]);
    succeed(&server, &edited, &export.replace("far", "renamed"));
    assert!(fail(&server, &edited, &export.replace("1900000000000000", "1900000000")).contains("like seconds"));
}

#[test]
fn columns_are_picked_from_wider_csv() {
    let _watchdog = Watchdog::minutes(5, "columns_are_picked_from_wider_csv");
    let server = Server::start(&[]);
    let input = "key,x,x,Part No,expires_at_ms,checksum,value,type\n1,2,3,p7,9000000000000,\"a,b\",4,5\n";
    let picking = ["import", "--key-column", "Part No", "--value-column", "checksum"];
    assert!(fail(&server, &["import"], input).contains("unknown column `x`"));
    assert!(fail(&server, &["import", "--value-column", "y"], input).contains("no column `y`"));
    assert!(fail(&server, &picking, r#"{"key":"a","value":"1"}"#).contains("need CSV"));
    succeed(&server, &picking, input);
    assert_eq!(query::<String>(&server, "GET p7"), "a,b");
    assert_eq!(query::<u64>(&server, "PEXPIRETIME p7"), 9_000_000_000_000);
}

#[test]
fn interrupted_export_keeps_the_earlier_file() {
    let _watchdog = Watchdog::minutes(5, "interrupted_export_keeps_the_earlier_file");
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("keys.jsonl");
    std::fs::write(&path, "earlier").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    for is_killed in [false, true] {
        let mut export = start(&listener.local_addr().unwrap().to_string(), &["export", path.to_str().unwrap()]);
        // Answer HELLO, BEGIN, FUNCTIONS, DELIVERIES and one NEXT, and wait for the next request.
        let (mut stream, _) = listener.accept().unwrap();
        let page = "*1\r\n*4\r\n$1\r\nk\r\n$1\r\nv\r\n:1\r\n_\r\n";
        for reply in ["%0\r\n", "*1\r\n:2\r\n", "*0\r\n", ":0\r\n", page, ""] {
            assert!(stream.read(&mut [0; 1024]).unwrap() > 0);
            stream.write_all(reply.as_bytes()).unwrap();
        }
        if is_killed {
            export.kill().unwrap();
        }
        drop(stream);
        assert_eq!(export.wait().unwrap().code(), (!is_killed).then_some(1));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "earlier");
        // Without O_TMPFILE, a killed export leaves a file that is named as partial.
        let mut others =
            std::fs::read_dir(folder.path()).unwrap().map(|it| it.unwrap().path()).filter(|it| *it != path);
        assert!(others.all(|other| is_killed && other.extension().is_some_and(|it| it == "partial")));
    }
}

#[test]
fn exports_are_limited_and_released() {
    let _watchdog = Watchdog::minutes(5, "exports_are_limited_and_released");
    let server = Server::start(&[]);
    let mut wires: Vec<_> = (0..4).map(|_| server.wire()).collect();
    wires.iter_mut().for_each(|wire| assert!(wire.say("EXPORT BEGIN").starts_with("*16")));
    assert!(fail(&server, &["export"], "").contains("too many exports"));
    wires.pop();
    wires[0].say("RESET");
    wires[1].say("EXPORT END");
    for _ in 0..3 {
        let mut wire = server.wire();
        while wire.say("EXPORT BEGIN").starts_with("-TRYAGAIN") {
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        wires.push(wire);
    }
}

#[test]
fn import_names_the_line_at_which_its_server_failed() {
    let _watchdog = Watchdog::minutes(5, "import_names_the_line_at_which_its_server_failed");
    let mut server = Server::start(&[]);
    let rows: String = (2..2 + MANY).flat_map(|line| [line.to_string(), ",v\n".into()]).collect();
    let input = format!("key,value\n{rows}");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut import = start(&listener.local_addr().unwrap().to_string(), &["import", "--existing", "keep"]);
    let (mut stdin, bytes) = (import.stdin.take().unwrap(), input.as_bytes());
    // Forward about a quarter of the writes, then kill the server.
    let (client, _) = listener.accept().unwrap();
    let upstream = std::net::TcpStream::connect(server.address()).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || stdin.write_all(bytes).unwrap());
        scope.spawn(|| std::io::copy(&mut &upstream, &mut &client));
        std::io::copy(&mut (&client).take(10 * MANY as u64), &mut &upstream).unwrap();
        server.kill9();
    });
    drop(client);
    let output = import.wait_with_output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && error.contains("run it again with --existing keep"), "{error}");
    let line: usize = error.split_once("after line ").unwrap().1.split_once(';').unwrap().0.parse().unwrap();

    server.restart();
    let earlier: Vec<usize> = (2..line).collect();
    assert!(line > 2 && line < MANY, "{error}");
    assert_eq!(redis::cmd("EXISTS").arg(&earlier).query::<usize>(&mut server.connect()).unwrap(), earlier.len());
    succeed(&server, &["import", "--existing", "keep"], &input);
    assert_eq!(query::<usize>(&server, "DBSIZE"), MANY);
}

#[test]
fn cursors_cannot_block_exports() {
    let server = Server::start(&[]);
    let mut wires: Vec<_> = (0..5).map(|_| server.wire()).collect();
    let replies = wires.iter_mut().map(|wire| wire.call(&[b"STATEMENT", b"CURSOR", b"READ WHERE KEY LIKE 'a%'"]));
    assert_eq!(replies.filter(|reply| reply.starts_with(b"-TRYAGAIN too many cursors")).count(), 1);
    assert!(server.wire().say("EXPORT BEGIN").starts_with("*16"));
}

#[test]
fn databases_are_exported_together_or_one_at_a_time() {
    let _watchdog = Watchdog::minutes(5, "databases_are_exported_together_or_one_at_a_time");
    let server = Server::start(&[]);
    let run_in =
        |database: u8, tool, input: &str| run_at(&format!("redis://{}/{database}", server.address()), &[tool], input);
    let values = || [0, 3, 5, 15].map(|database| run_in(database, "shell", "MGET a b").out.replace('\n', ""));
    succeed(&server, &["import"], "database,key,value\n15,a,p\n,a,q\n3,a,r\n15,b,s\n0,b,t\n");
    for format in ["jsonl", "csv"] {
        let all = succeed(&server, &["export", "--format", format], "").out;
        query::<()>(&server, "FLUSHDB");
        assert!(fail(&server, &["import"], &all).contains("already exists"));
        query::<()>(&server, "FLUSHALL");
        assert!(run_in(0, "import", &all).err.contains("the row is for database 3, but the URL names database 0"));
        assert_eq!(succeed(&server, &["import"], &all).err, "imported 5 keys\n");
        assert_eq!(values(), ["qt", "r", "", "ps"]);
    }
    assert_eq!(run_in(0, "export", "").err, "exported 2 keys\n");
    assert_eq!(run_in(5, "import", &run_in(15, "export", "").out).err, "imported 2 keys\n");
    assert_eq!(values(), ["qt", "r", "ps", "ps"]);
}
