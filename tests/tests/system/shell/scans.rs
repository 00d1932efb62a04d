//! What queries and exports ask of the server: few requests and few bytes, for the same results.

use super::sql::{ask, expect};
use super::{said, write};
use skink_tests::{Server, Watchdog, server};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

const USERS: usize = 6000;

/// Each user has a boss, and a list of two tags. Every seventh order is from a user that does not exist.
fn server_with_orders() -> Server {
    let server = Server::start(&["--segments", "8"]);
    let note = "n".repeat(200);
    write(&server, (0..USERS).map(|n| format!("HSET user:{n} age {} boss {} note {note}", n % 50, n / 2)));
    write(&server, (0..USERS).map(|n| format!("RPUSH tags:{n} a {n}")));
    write(&server, (0..USERS).map(|n| format!("HSET order:{n} buyer {}", if n % 7 == 0 { USERS + n } else { n })));
    server
}

/// Returns how much a figure of `INFO` grows during `run`.
fn growth(server: &Server, figure: &str, run: impl FnOnce()) -> u64 {
    let before = server.info(figure);
    run();
    server.info(figure) - before
}

const JOIN: &str = "FROM 'order:%' o CROSS JOIN 'user:%' u ON u.key = 'user:' || o.buyer";

#[test]
fn joins_look_up_their_keys_in_batches() {
    let _watchdog = Watchdog::minutes(5, "joins_look_up_their_keys_in_batches");
    let server = server_with_orders();
    let buyers = || (0..USERS).filter(|n| n % 7 != 0);
    let cases = [
        (format!("SELECT sum(u.age) {JOIN}"), buyers().map(|n| n % 50).sum()),
        (format!("SELECT count(*) {} WHERE u.key IS NULL", JOIN.replace("CROSS", "LEFT")), USERS.div_ceil(7)),
        (
            format!("SELECT sum(b.age) {JOIN} CROSS JOIN 'user:%' b ON b.key = 'user:' || u.boss"),
            buyers().map(|n| n / 2 % 50).sum(),
        ),
        ("SELECT sum(t.value) FROM 'order:%' o, list('tags:' || o.buyer) t".into(), buyers().sum::<usize>()),
    ];
    for (query, sum) in cases {
        let requests = growth(&server, "total_commands_processed", || expect(&server, &[(&query, &sum.to_string())]));
        // A busy machine cuts the search for the next keys short, which is then repeated later.
        assert!(requests < USERS as u64 / 2, "{query}: {requests} requests");
    }
    // The next keys of these cannot be known in advance.
    let chain = "WITH RECURSIVE up(n, steps) AS (SELECT 0, 0 UNION ALL SELECT u.age + 1, steps + 1 FROM up CROSS JOIN \
        'user:%' u ON u.key = 'user:' || (steps * 50 + n) WHERE steps < 40) SELECT max(n) FROM up";
    let random = "SELECT count(*) FROM 'order:%' o CROSS JOIN 'user:%' u ON u.key = (SELECT 'user:' || (abs(random()) % 99 \
        + length(o.key))) WHERE o.key LIKE 'order:1_'";
    expect(&server, &[(chain, "40")]);
    assert_eq!(ask(&server, random).code, Some(0));
}

#[test]
fn server_leaves_out_what_a_query_does_not_need() {
    let _watchdog = Watchdog::minutes(5, "server_leaves_out_what_a_query_does_not_need");
    let server = server_with_orders();
    let bytes = |query, result| growth(&server, "total_net_output_bytes", || expect(&server, &[(query, result)]));
    let sample = bytes("SELECT age FROM 'user:%' WHERE key = 'user:7'", "7");
    let all = bytes("SELECT sum(length(note)) FROM 'user:%'", "1200000") - sample;
    assert!(bytes("SELECT sum(age) FROM 'user:%'", "147000") - sample < all / 3);
    assert!(bytes("SELECT sum(length(note)) FROM 'user:%' WHERE age >= 49.0", "24000") - sample < all / 20);
    assert!(bytes("SELECT sum(length(note)) FROM 'user:%' WHERE age = '49'", "24000") - sample < all / 20);
    expect(
        &server,
        &[
            ("SELECT count(*) FROM 'user:%' WHERE age > '48'", "720"),
            ("SELECT count(*) FROM 'user:%' WHERE age = 1 OR NOT age > 1", "240"),
            (&format!("SELECT count(*) {} AND u.age = 3", JOIN.replace("CROSS", "LEFT")), "6000"),
        ],
    );
    let in_order = "SELECT substr(\"group_concat\"(age, ' '), 1, 8) FROM 'user:%' GROUP BY note";
    expect(
        &server,
        &[("SELECT key, type FROM 'user:%' WHERE boss > 2998 AND age = 49", "user:5999,hash"), (in_order, "0 1 10 0")],
    );
    // A spelling beyond the sample counts, even in a hash that fails the comparison.
    write(&server, ["HSET user:z Age 4"]);
    expect(&server, &[("SELECT count(*) FROM 'user:%' WHERE Age = 3", "0")]);
    let said = ask(&server, "DELETE WHERE KEY IN (SELECT key FROM 'user:%' WHERE age = 3)");
    assert!(said.code == Some(1) && said.err.contains("Age"), "{}", said.err);
}

#[test]
fn scan_takes_fields_and_conditions_and_any_order() {
    let _watchdog = Watchdog::minutes(5, "scan_takes_fields_and_conditions_and_any_order");
    let server = Server::start(&["--segments", "1"]);
    let mut wire = server.wire();
    wire.exchange("HSET a n 9 x 1; HSET b N 10; HSET c x 1; SET d 1; STATEMENT SNAPSHOT", ":2; :1; :1; +OK; 0-16383");
    let mut scan = |options: &str| {
        let reply = wire.say(&format!("STATEMENT SCAN CONTENTS hash {options}"));
        let words = reply.split_terminator(r"\r\n").filter(|line| !line.starts_with(['*', '$', ':', '+']));
        Vec::from_iter(words).join(" ")
    };
    assert_eq!(scan("FIELD n"), "a n 9 b N 10 c d");
    assert_eq!(scan("IF n > NUMBER 9"), "b N 10 d");
    assert_eq!(scan("IF n > TEXT 10 IF x = NUMBER 1.0 FIELD x"), "a x 1 d");
    assert_eq!(scan("UNSORTED AFTER b COUNT 1"), "c c x 1");
    for invalid in ["AFTER a", "UNSORTED DESC", "UNSORTED KEYS a", "IF n LIKE TEXT a", "IF n = a", "FIELD"] {
        assert!(scan(invalid).starts_with("-ERR"), "{invalid}");
    }
    assert!(scan(&["FIELD n"; 65].join(" ")).contains("at most 64"));
    assert!(wire.say("STATEMENT NEXT").contains("no cursor"));
}

/// Forwards connections to a server, and garbles the options that release 0.6.0 lacks. Returns its address.
fn as_earlier_release(server: &Server) -> String {
    let (listener, target) = (TcpListener::bind("127.0.0.1:0").unwrap(), server.address().to_string());
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut client in listener.incoming().map(Result::unwrap) {
            let mut server = TcpStream::connect(&target).unwrap();
            let (mut replies, mut back) = (server.try_clone().unwrap(), client.try_clone().unwrap());
            [&server, &client].iter().for_each(|socket| socket.set_nodelay(true).unwrap());
            std::thread::spawn(move || std::io::copy(&mut replies, &mut back));
            std::thread::spawn(move || {
                let mut buffer = vec![0; 1 << 20];
                while let Ok(len @ 1..) = client.read(&mut buffer) {
                    let garble = |text: String, option: &str| text.replace(option, &option.replace(['E', 'I'], "Q"));
                    let text = String::from_utf8_lossy(&buffer[..len]).into_owned();
                    let text = ["\nFIELD\r", "\nIF\r", "UNSORTED", "DETAILS"].into_iter().fold(text, garble);
                    server.write_all(text.as_bytes()).unwrap();
                }
                server.shutdown(Shutdown::Both)
            });
        }
    });
    address
}

#[test]
fn export_needs_no_request_for_a_small_key_and_tools_work_without_the_options() {
    let _watchdog = Watchdog::minutes(5, "export_needs_no_request_for_a_small_key_and_tools_work_without_the_options");
    let server = Server::start(&["--segments", "8"]);
    for commands in [
        "HSET expiring:# a 1 b #; HPEXPIREAT expiring:# 4000000000000 FIELDS 1 b; HSET plain:# a #",
        "XADD stream:# 1-1 a #; XGROUP CREATE stream:# g 0; XREADGROUP GROUP g c STREAMS stream:# >",
    ] {
        write(&server, (0..200).flat_map(|n| commands.split("; ").map(move |it| it.replace('#', &n.to_string()))));
    }
    write(&server, (0..50).map(|n| super::sql::many(&format!("RPUSH list:{n}"), "element-#", 1500)));
    let (earlier, mut exports) = (as_earlier_release(&server), Vec::new());
    let requests = [server.address(), &earlier].map(|address| {
        growth(&server, "total_commands_processed", || {
            let ended = server::run(["export", "--connect", address]);
            assert_eq!(ended.code, Some(0), "{}", ended.text);
            exports.push(ended.text);
        })
    });
    assert!(requests[0] < 30 && requests[1] > 650, "{requests:?}");
    assert!(exports[0] == exports[1] && exports[0].matches("4000000000000").count() == 200);
    let query = ".mode raw\nSELECT count(*), sum(a) FROM 'plain:%' WHERE a < 10";
    assert_eq!(said(&["--connect", &earlier, "-c", query]).out.lines().last(), Some("10,45"));
}
