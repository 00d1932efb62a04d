//! Sends every command and every statement as restricted users.

use super::acl::{login, start};
use super::secret;
use redis::Value;
use skink_server::statement::ShowTopic;
use skink_tests::{RedisServer, Server, Watchdog, Wire};
use std::collections::{BTreeMap, BTreeSet};

/// The key permissions that a request needs.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Needs {
    /// None, and no permission for the command either.
    Nothing,
    NoKey,
    /// Read or write permission for `KEY`.
    Either,
    Read,
    Write,
    Both,
    /// Read permission for the keys that start with `KEY`. Redis does not check this.
    ReadRange,
    ReadAll,
    WriteAll,
}
use Needs::{Both, Either, NoKey, Nothing, Read, ReadAll, ReadRange, Write, WriteAll};

/// Requests that Redis also has. `KEY` stands for each of [`KEYS`].
const SHARED: &[(Needs, &str)] = &[
    (Nothing, "AUTH nobody, HELLO 2, RESET, QUIT"),
    (NoKey, "PING, ECHO x, SELECT 0, SELECT 1, READONLY, READWRITE, MULTI, EXEC, DISCARD, UNWATCH, WAIT 0 1"),
    (NoKey, "ASKING, WAITAOF 0 0 1, CLIENT SETINFO LIB-NAME x, CLIENT NO-TOUCH off"),
    (NoKey, "CLIENT ID, CLIENT GETNAME, CLIENT SETNAME x, CLIENT NO-EVICT off, CLIENT REPLY on, CLIENT HELP"),
    (NoKey, "COMMAND, COMMAND COUNT, COMMAND LIST, COMMAND INFO get, COMMAND DOCS get, COMMAND HELP"),
    (NoKey, "CONFIG GET databases, CONFIG HELP, INFO, TIME, SAVE, BGSAVE, LASTSAVE"),
    (
        NoKey,
        "CLIENT INFO, CLIENT LIST, CLIENT KILL ID 999999, CLIENT UNBLOCK 0, CONFIG SET timeout 0, CONFIG RESETSTAT",
    ),
    (NoKey, "COMMAND GETKEYS GET k, COMMAND GETKEYSANDFLAGS GET k"),
    (NoKey, "SLOWLOG LEN, SLOWLOG RESET, SLOWLOG HELP, LATENCY LATEST, LATENCY RESET, LATENCY HELP"),
    (NoKey, "ACL WHOAMI, ACL USERS, ACL LIST, ACL GETUSER x, ACL CAT, ACL LOG, ACL LOAD, ACL GENPASS, ACL HELP"),
    (NoKey, "PUBLISH c x, SPUBLISH c x, SUBSCRIBE c, PSUBSCRIBE c, SSUBSCRIBE c, UNSUBSCRIBE, PUNSUBSCRIBE"),
    (NoKey, "SUNSUBSCRIBE, PUBSUB CHANNELS, PUBSUB NUMSUB c, PUBSUB NUMPAT, PUBSUB HELP"),
    (NoKey, "PUBSUB SHARDCHANNELS, PUBSUB SHARDNUMSUB c"),
    (NoKey, "ACL DRYRUN admin PING, ACL SETUSER x, ACL DELUSER x, ACL SAVE"),
    (Either, "EXISTS rw:2 KEY, TOUCH KEY, TYPE KEY, STRLEN KEY, WATCH rw:2 KEY"),
    (NoKey, "OBJECT HELP, MEMORY HELP"),
    (Either, "OBJECT ENCODING KEY, OBJECT REFCOUNT KEY, OBJECT IDLETIME KEY, OBJECT FREQ KEY, MEMORY USAGE KEY"),
    (Read, "COPY KEY rw:2 REPLACE, COPY KEY rw:2 DB 1 REPLACE"),
    (Write, "COPY rw:2 KEY REPLACE, COPY rw:2 KEY DB 1, RENAME rw:2 KEY, RENAMENX rw:2 KEY"),
    (Both, "RENAME KEY rw:2, RENAMENX KEY rw:2, MOVE KEY 2"),
    (Read, "GET KEY, MGET rw:2 KEY, GETRANGE KEY 0 -1, SUBSTR KEY 0 -1"),
    (Read, "TTL KEY, PTTL KEY, EXPIRETIME KEY, PEXPIRETIME KEY"),
    (Write, "SET KEY 1, SET KEY 1 NX, SETNX KEY 1, SETEX KEY 99 1, PSETEX KEY 99000 1, APPEND KEY 1, SETRANGE KEY 0 1"),
    (Write, "MSET rw:2 1 KEY 1, MSETNX rw:2 1 KEY 1, DEL KEY, DEL rw:2 KEY, UNLINK KEY, PERSIST KEY"),
    (Write, "EXPIRE KEY 99, PEXPIRE KEY 99000, EXPIREAT KEY 9999999999, PEXPIREAT KEY 9999999999000"),
    (Both, "SET KEY 1 GET, GETSET KEY 1, GETDEL KEY, GETEX KEY, GETEX KEY PERSIST"),
    (Both, "INCR KEY, DECR KEY, INCRBY KEY 0, DECRBY KEY 0"),
    (Read, "GETBIT KEY 0, BITCOUNT KEY, BITCOUNT KEY x, BITPOS KEY 1, BITFIELD_RO KEY GET u8 0, BITFIELD KEY GET u8 0"),
    (Read, "LCS KEY rw:2, LCS rw:2 KEY, BITOP OR rw:2 rw:2 KEY"),
    (Write, "BITOP NOT KEY rw:2"),
    (Read, "PFCOUNT KEY, PFCOUNT rw:2 KEY, PFMERGE rw:2 KEY"),
    (Write, "PFADD KEY e"),
    (Both, "PFMERGE KEY rw:2"),
    (Both, "INCRBYFLOAT KEY 0, SETBIT KEY 0 1, BITFIELD KEY GET u8 0 SET u8 0 1, BITOP NOT KEY KEY"),
    (Either, "HEXISTS KEY f, HSTRLEN KEY f, HLEN KEY, LLEN KEY, SCARD KEY, SISMEMBER KEY m"),
    (Read, "HGET KEY f, HMGET KEY f, HGETALL KEY, HKEYS KEY, HVALS KEY, HRANDFIELD KEY, HSCAN KEY 0"),
    (Write, "HSET KEY f 1, HMSET KEY f 1, HSETNX KEY f 1, HDEL KEY f"),
    (Both, "HINCRBY KEY f 1, HINCRBYFLOAT KEY f 1"),
    (Read, "DUMP KEY"),
    (Write, "RESTORE KEY 0 x"),
    (NoKey, "CLIENT TRACKING off, CLIENT CACHING yes, CLIENT GETREDIR, CLIENT TRACKINGINFO"),
    (NoKey, "XGROUP HELP, XINFO HELP"),
    (Either, "XLEN KEY"),
    (Read, "XRANGE KEY - +, XREVRANGE KEY + -, XREAD STREAMS rw:2 KEY 0 0, XPENDING KEY g"),
    (Read, "XINFO STREAM KEY, XINFO GROUPS KEY, XINFO CONSUMERS KEY g"),
    (Write, "XADD KEY 1 f v, XTRIM KEY MAXLEN 1, XDEL KEY 1, XSETID KEY 1, XACK KEY g 1, XGROUP CREATE KEY g 0"),
    (Write, "XGROUP SETID KEY g 0, XGROUP DESTROY KEY g, XGROUP CREATECONSUMER KEY g c, XGROUP DELCONSUMER KEY g c"),
    (Read, "LRANGE KEY 0 1, LINDEX KEY 0, LPOS KEY e"),
    (Write, "LPUSH KEY e, RPUSH KEY e, LPUSHX KEY e, RPUSHX KEY e, LINSERT KEY AFTER e e, LSET KEY 0 e, LREM KEY 0 e"),
    (Write, "LTRIM KEY 0 1, LMOVE rw:2 KEY LEFT LEFT, RPOPLPUSH rw:2 KEY, BLMOVE rw:2 KEY LEFT LEFT 0.01"),
    (Both, "LPOP KEY, RPOP KEY, LMPOP 2 rw:2 KEY LEFT, LMOVE KEY rw:2 LEFT LEFT, BRPOPLPUSH KEY rw:2 0.01"),
    (Both, "BLPOP rw:2 KEY 0.01, BRPOP KEY 0.01, BLMPOP 0.01 1 KEY LEFT"),
    (Read, "SMISMEMBER KEY m, SMEMBERS KEY, SRANDMEMBER KEY, SSCAN KEY 0, SINTERCARD 2 rw:2 KEY"),
    (Read, "SUNION rw:2 KEY, SINTER KEY, SDIFF KEY, SUNIONSTORE rw:2 KEY"),
    (Write, "SADD KEY m, SREM KEY m, SMOVE rw:2 KEY m, SINTERSTORE KEY rw:2, SDIFFSTORE KEY rw:2"),
    (Both, "SPOP KEY, SMOVE KEY rw:2 m"),
    (Either, "ZCARD KEY"),
    (Read, "ZSCORE KEY m, ZMSCORE KEY m, ZRANK KEY m, ZREVRANK KEY m, ZCOUNT KEY 0 1, ZLEXCOUNT KEY - +, ZSCAN KEY 0"),
    (Read, "ZRANGE KEY 0 1, ZREVRANGE KEY 0 1, ZRANGEBYSCORE KEY 0 1, ZREVRANGEBYSCORE KEY 1 0, ZRANDMEMBER KEY"),
    (Read, "ZRANGEBYLEX KEY - +, ZREVRANGEBYLEX KEY + -, ZRANGESTORE rw:2 KEY 0 1, ZUNIONSTORE rw:2 1 KEY"),
    (Read, "ZUNION 2 rw:2 KEY, ZUNION 1 KEY x, ZINTER 1 KEY, ZDIFF 1 KEY, ZINTERCARD 1 KEY"),
    (Write, "ZADD KEY 1 m, ZREM KEY m, ZREMRANGEBYRANK KEY 0 1, ZREMRANGEBYSCORE KEY 0 1, ZREMRANGEBYLEX KEY - +"),
    (Write, "ZRANGESTORE KEY rw:2 0 1, ZINTERSTORE KEY 1 rw:2, ZDIFFSTORE KEY 1 rw:2"),
    (Both, "ZINCRBY KEY 1 m, ZPOPMIN KEY, ZPOPMAX KEY, ZMPOP 2 rw:2 KEY MIN"),
    (Both, "BZPOPMIN rw:2 KEY 0.01, BZPOPMAX KEY 0.01, BZMPOP 0.01 1 KEY MIN"),
    (Read, "GEOPOS KEY m, GEOHASH KEY m, GEODIST KEY m m, GEOSEARCH KEY FROMMEMBER m BYRADIUS 1 m"),
    (Read, "GEORADIUS KEY 0 0 1 m, GEORADIUS_RO KEY 0 0 1 m, GEORADIUSBYMEMBER_RO KEY m 1 m"),
    (Write, "GEOADD KEY 0 0 m, GEOSEARCHSTORE KEY rw:2 FROMMEMBER m BYRADIUS 1 m"),
    (Write, "GEORADIUSBYMEMBER rw:2 m 1 m STOREDIST KEY, SORT rw:2 STORE KEY"),
    (Read, "SORT KEY, SORT KEY STORE rw:2, SORT_RO KEY BY nosort GET #"),
    (ReadAll, "SORT rw:2 BY rw:*, SORT_RO rw:2 GET secret:*, SORT rw:2 GET secret:* STORE rw:2"),
    (NoKey, "SCRIPT LOAD return, SCRIPT EXISTS x, SCRIPT FLUSH, SCRIPT KILL, SCRIPT DEBUG NO, SCRIPT HELP"),
    (NoKey, "EVAL return 0 KEY"),
    (Both, "EVAL return 2 rw:2 KEY, EVALSHA x 1 KEY"),
    (Read, "EVAL_RO return 1 KEY, EVALSHA_RO x 2 rw:2 KEY"),
    (NoKey, "FUNCTION LOAD x, FUNCTION LIST, FUNCTION DELETE x, FUNCTION FLUSH, FUNCTION STATS, FUNCTION KILL"),
    (NoKey, "FUNCTION DUMP, FUNCTION RESTORE x, FUNCTION HELP"),
    (Both, "FCALL f 2 rw:2 KEY"),
    (Read, "FCALL_RO f 1 KEY"),
    (ReadRange, "KEYS KEY*, SCAN 0 MATCH KEY* COUNT 1000"),
    (ReadAll, "MONITOR"),
    (ReadAll, "KEYS *, KEYS *:1, KEYS r*, SCAN 0 COUNT 1000, SCAN 0 MATCH rw:* MATCH *, DBSIZE, SLOWLOG GET"),
    (ReadAll, "RANDOMKEY"),
    (WriteAll, "FLUSHALL, FLUSHDB"),
];

/// The other requests.
const OWN: &[(Needs, &str)] = &[
    (ReadAll, "SCRIPT SHOW x"),
    (Read, "HTTL KEY FIELDS 1 f, HPTTL KEY FIELDS 1 f, HEXPIRETIME KEY FIELDS 1 f, HPEXPIRETIME KEY FIELDS 1 f"),
    (Write, "HEXPIRE KEY 99 FIELDS 1 f, HPEXPIRE KEY 99000 FIELDS 1 f, HPERSIST KEY FIELDS 1 f"),
    (Write, "HEXPIREAT KEY 9999999999 FIELDS 1 f, HPEXPIREAT KEY 9999999999000 FIELDS 1 f, HSETEX KEY FIELDS 1 f 1"),
    (Both, "HGETEX KEY PERSIST FIELDS 1 f, HGETDEL KEY FIELDS 1 f, INCREX KEY"),
    (Write, "MSETEX 2 rw:2 1 KEY 1 EX 100, XDELEX KEY IDS 1 1, XACKDEL KEY g IDS 1 1"),
    (ReadAll, "EXPORT FUNCTIONS"),
    (Nothing, "RESTOREPOINT READ NOW"),
    (NoKey, "RESTOREPOINT BEGIN DELETE, RESTOREPOINT CREATE name, RESTOREPOINT ERASE, RESTOREPOINT HELP"),
    (Either, "RESTOREPOINT REVISION KEY"),
    (Write, "RESTOREPOINT RECORD 1 1 0 LAST 0 KEY 0"),
    (ReadAll, "RESTOREPOINT CHANGES, RESTOREPOINT KEYS 1 0, RESTOREPOINT QUEUES, RESTOREPOINT ROOM"),
    // Unlike in Redis, every user may check the role, as Sentinel clients do.
    (Nothing, "ROLE"),
    (Nothing, "STATEMENT BEGIN;ROLLBACK"),
    (NoKey, "CLIENT STALE-READS on, CLUSTER INFO, CLUSTER SLOTS, CLUSTER SHARDS, CLUSTER NODES, CLUSTER MYID"),
    (NoKey, "CLUSTER MYSHARD, CLUSTER KEYSLOT KEY, CLUSTER HELP"),
    (ReadAll, "CLUSTER COUNTKEYSINSLOT 0, CLUSTER GETKEYSINSLOT 0 1"),
    (NoKey, "CHECKPOINT, CHECKPOINT RELEASE, CHECKPOINT HELP, EXPORT HELP, BACKUP HELP, COMPACT, CLIENT CAPA redirect"),
    (NoKey, "EXPORT END, REPLICA ADD 4 127.0.0.1:1, REPLICA REMOVE 4, REPLICA HELP, UPGRADE FINALIZE, UPGRADE HELP"),
    (NoKey, "CLUSTER MIGRATESLOTS SLOTSRANGE 0 1 NODE b, CLUSTER GETSLOTMIGRATIONS, CLUSTER CANCELSLOTMIGRATIONS"),
    (NoKey, "CLUSTER ADDSLOTS 0, CLUSTER ADDSLOTSRANGE 0 1, CLUSTER IMPORT x"),
    // These reveal entries and change a group. Redis asks for only one of the two permissions.
    (Both, "XREADGROUP GROUP g c STREAMS KEY >, XCLAIM KEY g c 0 1, XAUTOCLAIM KEY g c 0 1"),
    (Read, "READ KEY, READ rw:2 KEY"),
    (Write, "CREATE KEY 1, UPDATE KEY 1, DELETE KEY, DELEX KEY"),
    (Both, "SET KEY 1 IFEQ 2, DELEX KEY IFEQ 2, UPDATE KEY 1 IFVALUE 2, DELETE KEY IFREVISION 2"),
    (Both, "SET KEY 1 IFNE 2, DELEX KEY IFNE 2, DELIFEQ KEY 2, ZADD KEY INCR 1 m"),
    (ReadAll, "EXPORT BEGIN, EXPORT NEXT 0, EXPORT NEXT 1, EXPORT READ 0 GET k, EXPORT DELIVERIES, CHECKPOINT HOLD 1"),
    (ReadAll, "BACKUP BEGIN, BACKUP HASH 0 0 1, BACKUP READ 0 0 1, BACKUP ARCHIVE, BACKUP OPEN 0, BACKUP END"),
    (ReadAll, "BACKUP RELEASE, BACKUP DONE, BACKUP ORIGIN"),
];

/// Statements, with the commands whose permissions they need. `SHOW` is added for every topic.
const STATEMENTS: &[(Needs, &str, &str)] = &[
    (Write, "set", "CREATE 'KEY' = '1'"),
    (Write, "set", "UPDATE 'KEY' = '1'"),
    (Write, "set", "UPSERT 'KEY' = '1' EXPIRE 99s"),
    (Both, "set", "UPDATE 'KEY' = '1' IF VALUE = '2'"),
    (Both, "set", "UPSERT 'KEY' = '1' IF REVISION = 2"),
    (Write, "del", "DELETE 'KEY'"),
    (Write, "del", "DELETE 'rw:2', 'KEY'"),
    (Both, "del", "DELETE 'KEY' IF VALUE = '2'"),
    (Both, "scan del flushdb", "DELETE WHERE KEY LIKE 'KEY%'"),
    (Both, "multi exec scan del flushdb", "BEGIN; DELETE WHERE KEY = 'KEY' ORDER BY KEY DESC LIMIT 1; COMMIT"),
    (Write, "hset", "CREATE 'KEY' SET f = 1"),
    (Write, "hset expire", "UPSERT 'KEY' SET f = 1 EXPIRE 99s"),
    (Write, "hset persist", "UPDATE 'KEY' SET f = 1 EXPIRE NEVER"),
    (Both, "hset", "UPDATE 'KEY' SET f = 1 IF REVISION = 2"),
    (Write, "expire", "UPDATE 'KEY' EXPIRE 1h"),
    (Both, "persist", "UPDATE 'KEY' EXPIRE NEVER IF REVISION = 2"),
    (Both, "hset hincrby", "UPSERT 'KEY' SET f = f + 1"),
    (Write, "multi exec hset hdel", "BEGIN; UPSERT 'KEY' SET f = 1; DELETE f FROM 'KEY'; COMMIT"),
    (Write, "hdel", "DELETE f FROM 'KEY'"),
    (Both, "hdel", "DELETE f FROM 'KEY' IF REVISION = 2"),
    (Read, "hget", "READ f FROM 'KEY'"),
    (Read, "hmget", "READ STALE f, g FROM 'KEY'"),
    (Read, "get", "READ 'KEY' DESC LIMIT 1"),
    (ReadRange, "scan get", "READ WHERE KEY LIKE 'KEY%' ORDER BY SIZE LIMIT 9"),
    (ReadAll, "scan get", "READ ORDER BY SIZE DESC LIMIT 9"),
    (Both, "incrby", "INCREMENT 'KEY'"),
    (Read, "get", "READ 'KEY'"),
    (Read, "get", "READ STALE 'KEY'"),
    (Read, "mget", "READ 'rw:2', 'KEY'"),
    (Read, "get", "EXPLAIN READ 'KEY'"),
    (Write, "del", "EXPLAIN DELETE 'KEY'"),
    (Read, "scan get", "READ WHERE KEY = 'KEY'"),
    (ReadRange, "scan get", "READ WHERE KEY LIKE 'KEY%'"),
    (ReadRange, "scan get", "READ STALE WHERE KEY BETWEEN 'KEY' AND 'KEYz' LIMIT 1"),
    (ReadRange, "scan", "COUNT WHERE KEY LIKE 'KEY%'"),
    (ReadAll, "scan get", "READ WHERE KEY >= 'KEY'"),
    (ReadAll, "scan get", "READ WHERE KEY LIKE '%:1'"),
    (ReadAll, "scan", "COUNT WHERE KEY < 'KEY'"),
    (ReadRange, "scan hget", "READ f, g WHERE KEY LIKE 'KEY%'"),
    (ReadRange, "scan hget", "EXPLAIN READ STALE WHERE KEY LIKE 'KEY%' AND f = 1"),
    (ReadRange, "scan hget", "COUNT WHERE f > 1 AND KEY LIKE 'KEY%'"),
    (ReadAll, "scan hget", "COUNT WHERE f IS NULL"),
    (ReadAll, "dbsize", "COUNT"),
    (Read, "set get", "UPSERT 'rw:2' = '1'; READ 'KEY'"),
    (Write, "multi exec get del", "BEGIN; READ 'rw:2'; DELETE 'KEY'; COMMIT"),
    (ReadRange, "multi exec scan get", "BEGIN; READ WHERE KEY LIKE 'KEY%'; COMMIT"),
    (NoKey, "checkpoint", "CHECKPOINT"),
    (ReadAll, "checkpoint|hold", "CHECKPOINT HOLD 1"),
    (NoKey, "checkpoint|release", "CHECKPOINT RELEASE"),
    (NoKey, "compact", "COMPACT"),
    (NoKey, "restorepoint|create", "CREATE RESTORE POINT 'name'"),
    (NoKey, "restorepoint|erase", "ERASE RESTORE POINTS"),
    // The folder is refused, but only after the permissions are checked.
    (ReadAll, "checkpoint backup", "BACKUP TO '../outside'"),
];

/// A key that `limited` may read and write, one that it may only read, one that it may only write, and another.
const KEYS: [&str; 4] = ["rw:1", "r:1", "w:1", "secret:1"];

const USERS: &str = "\
user admin on >admin ~* +@all
user powerless on >powerless ~*
user limited on >limited ~rw:* %R~r:* %W~w:* &c +@all
user reader on >reader %R~* ~rw:2 &c +@all
user writer on >writer %W~* ~rw:2 &c +@all
";

impl Needs {
    /// Returns whether a user of [`USERS`] meets these needs for one of [`KEYS`].
    fn are_met(self, user: &str, key: &str) -> bool {
        let (read, write) = match (user, key) {
            ("powerless", _) => return self == Nothing,
            ("limited", "rw:1") => (true, true),
            ("reader", _) | ("limited", "r:1") => (true, false),
            ("writer", _) | ("limited", "w:1") => (false, true),
            _ => (false, false),
        };
        match self {
            Nothing | NoKey => true,
            Either => read || write,
            Read | ReadRange => read,
            Write => write,
            Both => read && write,
            ReadAll => user == "reader",
            WriteAll => user == "writer",
        }
    }
}

fn requests(table: &'static [(Needs, &str)]) -> impl Iterator<Item = (Needs, &'static str)> {
    table.iter().flat_map(|(needs, lines)| lines.split(", ").map(|line| (*needs, line)))
}

fn statements() -> Vec<(Needs, &'static str, String)> {
    // Every user may list the restore points.
    let show = ShowTopic::ALL.into_iter().filter(|topic| *topic != ShowTopic::RestorePoints).map(|topic| {
        let (needs, command) = match topic {
            ShowTopic::Config => (NoKey, "config|get"),
            ShowTopic::History { .. } => (NoKey, "acl|log"),
            ShowTopic::SlowLog => (ReadAll, "slowlog|get"),
            ShowTopic::Scripts => (ReadAll, "script|show"),
            ShowTopic::Queues => (ReadAll, "scan sscan llen lindex zrange hget"),
            _ => (NoKey, "info"),
        };
        (needs, command, format!("SHOW {}", topic.keyword()))
    });
    STATEMENTS.iter().map(|(needs, commands, text)| (*needs, *commands, text.to_string())).chain(show).collect()
}

/// Returns the categories of every command and subcommand that can run.
fn categories(connection: &mut redis::Connection) -> BTreeMap<String, BTreeSet<String>> {
    let mut infos: Vec<Vec<Value>> = redis::cmd("COMMAND").query(connection).unwrap();
    let mut found = BTreeMap::new();
    while let Some(info) = infos.pop() {
        let subcommands: Vec<Vec<Value>> = redis::FromRedisValue::from_redis_value(info[9].clone()).unwrap();
        if subcommands.is_empty() || info[1] != Value::Int(-2) {
            let name = redis::FromRedisValue::from_redis_value(info[0].clone()).unwrap();
            found.insert(name, redis::FromRedisValue::from_redis_value(info[6].clone()).unwrap());
        }
        infos.extend(subcommands);
    }
    found
}

fn is_denied(reply: &str) -> bool {
    reply.starts_with("-NOPERM ") || reply.starts_with("-EXECABORT Transaction discarded because of: NOPERM ")
}

/// Sends a request as every user and with every key, on a new connection each time. Checks that it is denied exactly
/// if its needs are not met, and that `limited` neither sees nor changes the secret key.
fn walk(server: &Server, admin: &mut Wire, needs: Needs, in_transaction: bool, words: &[&str]) {
    let keys = if words[1..].concat().replace("KEYS", "").contains("KEY") { &KEYS[..] } else { &KEYS[..1] };
    for user in ["powerless", "limited", "reader", "writer"] {
        if user == "limited" {
            // `reader` may have copied the secret to `rw:2`.
            assert_eq!(admin.insist_on("MSET secret:1 classified rw:2 1"), "+OK\\r\\n");
        }
        for key in keys {
            let mut wire = login(server.wire(), user);
            if in_transaction {
                wire.say("MULTI");
            }
            let words: Vec<String> = words.iter().map(|word| with_key(word, key)).collect();
            let mut reply =
                wire.call(&words.iter().map(String::as_bytes).collect::<Vec<_>>()).escape_ascii().to_string();
            // These need only the permissions for their keys, which `powerless` has.
            let is_open = user == "powerless" && words[0] == "RESTOREPOINT" && !matches!(needs, NoKey);
            assert_eq!(!is_denied(&reply), is_open || needs.are_met(user, key), "{user}: {words:?}: {reply}");
            assert!(!["-SYNTAX", "-ERR wrong n", "-ERR unknown"].iter().any(|it| reply.starts_with(it)), "{reply}");
            if in_transaction {
                reply += &wire.say("EXEC");
            }
            assert!(
                user != "limited" || !reply.contains("secret:") && !reply.contains("classified"),
                "{words:?}: {reply}"
            );
        }
        if user == "limited" {
            assert_eq!(admin.insist_on("GET secret:1"), "$10\\r\\nclassified\\r\\n", "{words:?}");
            assert_eq!(admin.insist_on("TTL secret:1"), ":-1\\r\\n", "{words:?}");
        }
    }
}

/// Substitutes the key in an argument, or in the strings of a statement.
fn with_key(word: &str, key: &str) -> String {
    match word {
        "KEY" | "KEY*" => word.replace("KEY", key),
        _ => word.replace("'KEY", &format!("'{key}")),
    }
}

#[test]
fn every_command_obeys_the_rules() {
    let _watchdog = Watchdog::minutes(10, "every_command_obeys_the_rules");
    let mut untried = categories(&mut Server::start(&[]).connect());
    assert!(untried.len() > 90, "{untried:?}");
    // It needs all channels, which a test of the shards checks.
    untried.remove("cluster|messages");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), USERS);
    let mut admin = login(server.wire(), "admin");
    for (needs, line) in requests(SHARED).chain(requests(OWN)) {
        let words: Vec<&str> = line.split(' ').collect();
        let subcommand = words.iter().take(2).copied().collect::<Vec<_>>().join("|").to_lowercase();
        untried.remove(&subcommand).or_else(|| untried.remove(&words[0].to_lowercase()));
        walk(&server, &mut admin, needs, false, &words);
        if !matches!(needs, Nothing | NoKey) {
            walk(&server, &mut admin, needs, true, &words);
        }
    }
    assert!(untried.is_empty(), "add these commands to the tables of this test: {:?}", untried.keys());
}

#[test]
fn every_statement_obeys_the_rules() {
    let _watchdog = Watchdog::minutes(10, "every_statement_obeys_the_rules");
    let folder = tempfile::tempdir().unwrap();
    // For each statement, a user with only its commands, and for each of those a user with all others.
    let mut users = BTreeMap::from([("-statement".to_string(), "+@all -statement".to_string())]);
    for (_, commands, _) in statements() {
        users.insert(commands.replace(' ', ","), format!("+{}", commands.replace(' ', " +")));
        users.extend(commands.split(' ').map(|command| (format!("-{command}"), format!("+@all -{command}"))));
    }
    let users: String = users.iter().map(|(name, rules)| format!("user {name} on >{name} ~* {rules}\n")).collect();
    let server = start(folder.path(), &format!("{USERS}{users}"));
    let mut admin = login(server.wire(), "admin");
    walk(&server, &mut admin, Nothing, false, &["STATEMENT", "SHOW RESTORE POINTS"]);
    for (needs, commands, text) in statements() {
        walk(&server, &mut admin, needs, false, &["STATEMENT", "ROWS", &text]);
        let is_denied_to = |user: &str| {
            let reply = login(server.wire(), user).call(&[b"STATEMENT", with_key(&text, "k").as_bytes()]);
            is_denied(&String::from_utf8_lossy(&reply))
        };
        assert!(!is_denied_to(&commands.replace(' ', ",")), "{text}");
        assert!(commands.split(' ').chain(["statement"]).all(|command| is_denied_to(&format!("-{command}"))), "{text}");
    }
}

#[test]
fn cursors_and_range_deletions_obey_the_rules() {
    let _watchdog = Watchdog::minutes(10, "cursors_and_range_deletions_obey_the_rules");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), &format!("{USERS}user fieldless on >fieldless ~* +@all -hget\n"));
    let mut admin = login(server.wire(), "admin");
    walk(&server, &mut admin, ReadRange, false, &["STATEMENT", "CURSOR", "READ WHERE KEY LIKE 'KEY%'"]);
    // The server frees the cursors of the walk's connections in the background, so a new one may have to wait.
    let mut limited = login(server.wire(), "limited");
    assert!(limited.call(&[b"STATEMENT", b"DELETE WHERE KEY >= 'rw:'"]).starts_with(b"-NOPERM"));
    assert_eq!(limited.insist(&[b"STATEMENT", b"CURSOR", b"READ WHERE KEY LIKE 'rw:x%'"]), b"+OK\r\n");
    assert_eq!(limited.say("STATEMENT NEXT"), "*0\\r\\n");
    // Each page is checked against the current user.
    assert_eq!(admin.insist(&[b"STATEMENT", b"CURSOR", b"READ WHERE KEY > ''"]), b"+OK\r\n");
    assert!(is_denied(&login(admin, "limited").say("STATEMENT NEXT")));
    let mut admin = login(server.wire(), "admin");
    assert_eq!(admin.insist(&[b"STATEMENT", b"CURSOR", b"READ f WHERE KEY LIKE 'rw:%'"]), b"+OK\r\n");
    assert!(is_denied(&login(admin, "fieldless").say("STATEMENT NEXT")));
}

#[test]
fn snapshots_obey_the_rules() {
    let _watchdog = Watchdog::minutes(10, "snapshots_obey_the_rules");
    let folder = tempfile::tempdir().unwrap();
    let users = format!("{USERS}user listless on >listless ~* +@all -lrange\nuser blind on >blind ~* +@all -scan\n");
    let server = start(folder.path(), &users);
    let mut admin = login(server.wire(), "admin");
    for (needs, request) in [
        (Read, "STATEMENT CALL HGET KEY f"),
        (Read, "STATEMENT SCAN CONTENTS string KEYS rw:2 KEY"),
        (ReadAll, "STATEMENT SCAN"),
    ] {
        walk(&server, &mut admin, needs, false, &Vec::from_iter(request.split(' ')));
    }
    assert!(is_denied(&login(server.wire(), "blind").say("STATEMENT SNAPSHOT")));
    // Each request is checked against the current user.
    admin.exchange("STATEMENT SNAPSHOT; STATEMENT SCAN CONTENTS list; STATEMENT CALL DEL rw:2", "0-16383; *2; -ERR");
    let mut wire = login(admin, "listless");
    wire.exchange("STATEMENT SCAN CONTENTS list; STATEMENT CALL LRANGE l 0 1; STATEMENT SCAN", "-NOPERM; -NOPERM; *2");
    let scans = "STATEMENT SCAN LIKE rw:%; STATEMENT SCAN LIKE %rw:%; STATEMENT SCAN MIN [rw:; STATEMENT SCAN LIKE s%";
    login(wire, "limited").exchange(scans, "*2; -NOPERM; -NOPERM; -NOPERM");
}

#[test]
fn key_patterns_apply_in_every_database() {
    let _watchdog = Watchdog::minutes(5, "key_patterns_apply_in_every_database");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), USERS);
    let mut wire = login(server.wire(), "limited");
    assert_eq!(wire.say("SELECT 7"), "+OK\\r\\n");
    for (needs, line) in requests(SHARED).chain(requests(OWN)).filter(|(needs, _)| !matches!(needs, Nothing | NoKey)) {
        for key in KEYS {
            let line = line.split(' ').map(|word| with_key(word, key)).collect::<Vec<_>>().join(" ");
            assert_eq!(!is_denied(&wire.say(&line)), needs.are_met("limited", key), "{line}");
        }
    }
}

#[test]
fn every_command_obeys_the_rules_in_a_script() {
    let _watchdog = Watchdog::minutes(5, "every_command_obeys_the_rules_in_a_script");
    let folder = tempfile::tempdir().unwrap();
    let server = start(folder.path(), USERS);
    let mut wire = login(server.wire(), "limited");
    for (needs, line) in requests(SHARED).chain(requests(OWN)) {
        for key in KEYS {
            let line = line.split(' ').map(|word| with_key(word, key)).collect::<Vec<_>>().join(" ");
            let request = format!("EVAL return(redis.call(unpack(ARGV))) 0 {line}");
            wire.exchange(&request, "");
        }
        for key in KEYS {
            let reply = wire.words();
            let is_denied = is_denied(&reply) || reply.starts_with("-ERR ACL failure in script");
            assert_eq!(!is_denied, needs.are_met("limited", key), "{line} with {key}: {reply}");
        }
    }
}

#[test]
#[ignore = "needs redis72-server"]
fn redis_allows_the_same_with_the_file_that_it_saves() {
    let _watchdog = Watchdog::minutes(10, "redis_allows_the_same_with_the_file_that_it_saves");
    let folder = tempfile::tempdir().unwrap();
    let more = "\
user app on >app ~rw:* &news:* +@read +@write +@connection -@dangerous +config|get -client|id
user safe on >safe allkeys allchannels sanitize-payload +@all -@dangerous -@transaction
user fast off >fast %R~r* %W~rw:* +@fast -@string +@admin -acl
user split on >split ~[rw]:? +get (%W~* +@write) (~secret:* +@keyspace)
";
    let path = secret(folder.path(), "users", &format!("{USERS}{more}"));
    let redis = RedisServer::start_with(&["--aclfile", path.to_str().unwrap()]);
    let mut theirs = redis.wire();
    assert_eq!(theirs.say("ACL SAVE"), "+OK\\r\\n");
    let skink = Server::start(&["--acl-file", path.to_str().unwrap()]);
    let mut ours = skink.wire();
    for request in ["ACL USERS", "ACL CAT", "ACL GETUSER limited", "ACL GETUSER app", "ACL GENPASS 0", "ACL LOG x"] {
        // This flag only concerns `RESTORE`.
        let expected = theirs.say(request).replace(r"*2\r\n$2\r\non\r\n$16\r\nsanitize-payload", r"*1\r\n$2\r\non");
        assert_eq!(ours.say(request), expected, "{request}");
    }
    for user in ["powerless", "limited", "reader", "writer", "app", "safe", "fast", "split"] {
        for ((needs, line), key) in requests(SHARED).flat_map(|request| KEYS.map(|key| (request, key))) {
            let words: Vec<String> = line.split(' ').map(|word| with_key(word, key)).collect();
            let request = format!("ACL DRYRUN {user} {}", words.join(" "));
            let [ours, theirs] = [&mut ours, &mut theirs].map(|wire| wire.say(&request));
            // Redis does not apply key patterns to requests that name no key.
            let is_stricter = matches!(needs, ReadRange | ReadAll | WriteAll) && !ours.contains("to run the");
            let (ours, theirs) = (ours.starts_with('$'), theirs.starts_with('$'));
            assert!(ours == theirs || ours && is_stricter, "{request}: denied by Skink: {ours}, by Redis: {theirs}");
        }
    }
    let address = theirs.stream().peer_addr().unwrap();
    let theirs = categories(&mut redis::Client::open(format!("redis://{address}")).unwrap().get_connection().unwrap());
    for (name, ours) in categories(&mut skink.connect()) {
        assert_eq!(theirs.get(&name).unwrap_or(&ours), &ours, "{name}");
    }
}
