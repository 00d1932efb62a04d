//! Collections of every type, and a description of a server's contents by which two servers can be compared.

use crate::Server;
use redis::Value;

/// Runs commands whose words are separated by spaces.
///
/// # Panics
/// Panics if one fails.
pub fn execute(server: &Server, lines: impl IntoIterator<Item = impl AsRef<str>>) {
    let mut pipeline = redis::pipe();
    for line in lines {
        let words: Vec<&str> = line.as_ref().split_whitespace().collect();
        pipeline.cmd(words[0]).arg(&words[1..]);
    }
    pipeline.exec(&mut server.connect()).expect("the commands succeed");
}

/// Adds elements to one key of each type, such as `PREFIX:hash`. The trees of 1000 elements have three levels.
///
/// # Panics
/// Panics if the numbers are not above those added before.
pub fn fill(server: &Server, prefix: &str, numbers: std::ops::Range<u32>) {
    let all = |each: fn(u32) -> String| numbers.clone().map(each).collect::<Vec<_>>().join(" ");
    let lines = [
        format!("RPUSH {prefix}:list {}", all(|it| format!("{it:0200}"))),
        format!("SADD {prefix}:set {}", all(|it| format!("{it:0200}"))),
        format!("HSET {prefix}:hash {}", all(|it| format!("f{it} {it:0200}"))),
        format!("ZADD {prefix}:zset {}", all(|it| format!("{} {it:0100}", f64::from(it) / 7.0))),
    ];
    execute(server, lines.into_iter().chain(numbers.map(|it| format!("XADD {prefix}:stream {it}-1 f {it:0200}"))));
}

/// Returns the database, name, expiry and value of every key, without the times at which consumers were seen.
///
/// # Panics
/// Panics if a read fails.
pub fn contents(server: &Server) -> Vec<(u8, Vec<u8>, i64, Value)> {
    let read = || -> redis::RedisResult<_> {
        let (connection, mut all) = (&mut server.connect(), Vec::new());
        for database in 0..16 {
            redis::cmd("SELECT").arg(database).exec(connection)?;
            for key in redis::cmd("KEYS").arg("*").query::<std::collections::BTreeSet<Vec<u8>>>(connection)? {
                let (before, after): (&[&str], &[&str]) =
                    match redis::cmd("TYPE").arg(&key).query::<String>(connection)?.as_str() {
                        "list" => (&["LRANGE"], &["0", "-1"]),
                        "set" => (&["SMEMBERS"], &[]),
                        "hash" => (&["HGETALL"], &[]),
                        "zset" => (&["ZRANGE"], &["0", "-1", "WITHSCORES"]),
                        "stream" => (&["XINFO", "STREAM"], &["FULL", "COUNT", "0"]),
                        _ => (&["GET"], &[]),
                    };
                let mut value = redis::Cmd::new().arg(before).arg(&key).arg(after).query(connection)?;
                remove_seen_times(&mut value);
                all.push((database, key.clone(), redis::cmd("PEXPIRETIME").arg(key).query(connection)?, value));
            }
        }
        Ok(all)
    };
    read().expect("the reads succeed")
}

fn remove_seen_times(value: &mut Value) {
    let Value::Array(items) = value else { return };
    if let Some(at) = items.iter().position(|it| matches!(it, Value::BulkString(name) if name == b"seen-time")) {
        // `active-time` follows.
        let has_active_time = items[at + 2] == Value::BulkString(b"active-time".into());
        items.drain(at..at + if has_active_time { 4 } else { 2 });
    }
    items.iter_mut().for_each(remove_seen_times);
}
