//! Runs every command at least once.

mod collections;
mod sorted_set;
mod stream;

use super::{check, say};
use redis::Value;
use skink_tests::{Server, Watchdog};
use std::collections::BTreeSet;

const VALUES: &[(&str, &str)] = &[
    ("SET k v", "+OK"),
    ("GET k", "\"v\""),
    ("SETNX k w", ":0"),
    ("SETNX new w", ":1"),
    ("SETEX e 100 v", "+OK"),
    ("PSETEX p 100000 v", "+OK"),
    ("GETSET k w", "\"v\""),
    ("GETSET none w", "nil"),
    ("GETDEL none", "\"w\""),
    ("GETDEL none", "nil"),
    ("GETEX k EX 100", "\"w\""),
    ("TTL k", ":100"),
    ("GETEX k PERSIST", "\"w\""),
    ("TTL k", ":-1"),
    ("GETEX none", "nil"),
    ("MGET k none new", "[\"w\" nil \"w\"]"),
    ("MSET a 1 b 2 a 3", "+OK"),
    ("MGET a b", "[\"3\" \"2\"]"),
    ("MSETNX c 1 a 1", ":0"),
    ("MSETNX c 1 d 1", ":1"),
    ("MSET a", "-ERR wrong number of arguments for 'mset' command"),
    ("MSET a 1 b", "-ERR wrong number of arguments for 'mset' command"),
    ("SET k x NX", "nil"),
    ("SET k x XX GET", "\"w\""),
    ("SET k y NX GET", "\"x\""),
    ("SET none y XX", "nil"),
    ("SET k v EX 0", "-ERR invalid expire time in 'set' command"),
    ("SET k v EX 1 PX 1", "-ERR syntax error"),
    ("SET k", "-ERR wrong number of arguments for 'set' command"),
    ("INCR n", ":1"),
    ("INCRBY n 10", ":11"),
    ("DECR n", ":10"),
    ("DECRBY n 20", ":-10"),
    ("INCR k", "-ERR value is not an integer or out of range"),
    ("SET n 9223372036854775807", "+OK"),
    ("INCR n", "-ERR increment or decrement would overflow"),
    ("APPEND t abc", ":3"),
    ("APPEND t def", ":6"),
    ("STRLEN t", ":6"),
    ("STRLEN none", ":0"),
    ("GETRANGE t 1 -2", "\"bcde\""),
    ("SUBSTR t 0 0", "\"a\""),
    ("SETRANGE t 8 xy", ":10"),
    ("GET t", "\"abcdef\\x00\\x00xy\""),
    ("SETRANGE none 5 ", ":0"),
    ("INCRBYFLOAT float 1.5e3", "\"1500\""),
    ("INCRBYFLOAT float -0.25", "\"1499.75\""),
    ("MSET left replicated right duplicates", "+OK"),
    ("LCS left right", "\"plicate\""),
    ("LCS left right LEN", ":7"),
    ("SETBIT bits 9 1", ":0"),
    ("GETBIT bits 9", ":1"),
    ("BITPOS bits 1", ":9"),
    ("BITOP NOT bits bits", ":2"),
    ("BITCOUNT bits 4 -1 BIT", ":11"),
    ("BITFIELD bits INCRBY u8 0 2 OVERFLOW FAIL INCRBY u8 #1 100", "[:1 nil]"),
    ("BITFIELD_RO bits GET i8 8", "[:-65]"),
    ("PFADD visitors a b c", ":1"),
    ("PFADD visitors b", ":0"),
    ("PFADD buyers c d", ":1"),
    ("PFMERGE buyers visitors", "+OK"),
    ("PFCOUNT buyers", ":4"),
    ("PFCOUNT bits", "-WRONGTYPE Key is not a valid HyperLogLog string value."),
    ("APPEND buyers hello", ":35"),
    ("PFCOUNT buyers", "-INVALIDOBJ Corrupted HLL object detected"),
];

const KEYS: &[(&str, &str)] = &[
    ("FLUSHALL", "+OK"),
    ("DBSIZE", ":0"),
    ("MSET a 1 b 2 c 3 d 4", "+OK"),
    ("EXISTS a b none a", ":3"),
    ("TOUCH a none", ":1"),
    ("TYPE a", "+string"),
    ("TYPE none", "+none"),
    ("DEL a none", ":1"),
    ("UNLINK b none", ":1"),
    ("DBSIZE", ":2"),
    ("KEYS c*", "[\"c\"]"),
    ("KEYS x*", "[]"),
    ("SCAN 0 COUNT 1000 MATCH d", "[\"0\" [\"d\"]]"),
    ("SCAN 0 TYPE list COUNT 1000", "[\"0\" []]"),
    ("SCAN x", "-ERR invalid cursor"),
    ("EXPIRE c 100", ":1"),
    ("EXPIRE c 200 NX", ":0"),
    ("EXPIRE c 50 GT", ":0"),
    ("EXPIRE c 50 LT", ":1"),
    ("EXPIRE none 100", ":0"),
    ("EXPIRE c 200 XX GT", ":1"),
    ("EXPIRE c 300 XX LT", ":0"),
    ("EXPIRE c 50 XX LT", ":1"),
    ("EXPIRE d 50 XX LT", ":0"),
    ("TTL c", ":50"),
    ("PEXPIRE c 100000", ":1"),
    ("PTTL none", ":-2"),
    ("PTTL d", ":-1"),
    ("EXPIREAT c 33177117420", ":1"),
    ("EXPIRETIME c", ":33177117420"),
    ("PEXPIREAT c 33177117420123", ":1"),
    ("PEXPIRETIME c", ":33177117420123"),
    ("PERSIST c", ":1"),
    ("PERSIST c", ":0"),
    ("EXPIRE c -1", ":1"),
    ("EXISTS c", ":0"),
    ("FLUSHDB ASYNC", "+OK"),
    ("DBSIZE", ":0"),
    ("RANDOMKEY", "nil"),
    ("RENAME a b", "-ERR no such key"),
    ("COPY a b", ":0"),
    ("SET a 12 EXAT 33177117420", "+OK"),
    ("RENAME a a", "+OK"),
    ("RENAMENX a a", ":0"),
    ("RENAME a b", "+OK"),
    ("RANDOMKEY", "\"b\""),
    ("COPY b b", "-ERR source and destination objects are the same"),
    ("COPY b a DB 16", "-ERR DB index is out of range"),
    ("COPY b a", ":1"),
    ("MOVE a 1", ":1"),
    ("COPY b a DB 0", ":1"),
    ("EXPIRETIME a", ":33177117420"),
    ("SET b text", "+OK"),
    ("COPY b a", ":0"),
    ("RENAMENX b a", ":0"),
    ("OBJECT ENCODING a", "\"int\""),
    ("COPY b a REPLACE", ":1"),
    ("TTL a", ":-1"),
    ("OBJECT ENCODING a", "\"embstr\""),
    ("SETRANGE a 44 x", ":45"),
    ("OBJECT ENCODING a", "\"raw\""),
    ("OBJECT ENCODING none", "nil"),
    ("OBJECT REFCOUNT a", ":1"),
    ("OBJECT IDLETIME a", ":0"),
    ("OBJECT FREQ a", "-ERR An LFU maxmemory policy is not selected..."),
    ("OBJECT HELP", "[..."),
    ("MEMORY USAGE a SAMPLES 0", ":96"),
    ("MEMORY USAGE none", "nil"),
    ("MEMORY HELP", "[..."),
    ("SET c v IFNE v", "+OK"),
    ("SET c w IFNE v", "nil"),
    ("DELEX c IFNE v", ":0"),
    ("DELEX c IFNE w", ":1"),
    ("DELEX c IFNE w", ":0"),
    ("DELIFEQ b other", ":0"),
    ("DELIFEQ b text", ":1"),
    ("DEL a b", ":1"),
    ("CREATE k v", "+OK"),
    ("CREATE k v", "-KEYEXISTS ..."),
    ("READ k", "\"v\""),
    ("READ k none", "[\"v\" nil]"),
    ("READ none", "nil"),
    ("SET k w IFEQ x", "nil"),
    ("SET none w IFEQ x", "nil"),
    ("SET k v IFEQ v GET", "\"v\""),
    ("SET k v NX IFEQ v", "-ERR syntax error"),
    ("DELEX k IFEQ x", ":0"),
    ("DELEX none IFEQ x", ":0"),
    ("DELEX none", ":0"),
    ("UPDATE k w IFVALUE v", "+OK"),
    ("UPDATE k x IFVALUE v", "-CONDITIONFAILED ..."),
    ("UPDATE none x", "-NOTFOUND ..."),
    ("DELETE k IFVALUE v", "-CONDITIONFAILED ..."),
    ("DELETE k IFREVISION 1", "-CONDITIONFAILED ..."),
    ("DELETE k IFVALUE w", ":1"),
    ("DELETE k k", ":0"),
    ("STATEMENT COUNT", ":0"),
    ("MULTI", "+OK"),
    ("SET k v", "+QUEUED"),
    ("EXEC", "[+OK]"),
    ("MULTI", "+OK"),
    ("DISCARD", "+OK"),
    ("EXEC", "-ERR EXEC without MULTI"),
    ("DISCARD", "-ERR DISCARD without MULTI"),
    ("WATCH k", "+OK"),
    ("UNWATCH", "+OK"),
];

const SERVER: &[(&str, &str)] = &[
    ("PING", "+PONG"),
    ("PING x", "\"x\""),
    ("ECHO x", "\"x\""),
    ("AUTH x", "-ERR AUTH <password> called..."),
    ("ACL WHOAMI", "\"default\""),
    ("ACL USERS", "[\"default\"]"),
    ("ACL LIST", "[\"user default on nopass ~* &* +@all\"]"),
    ("ACL GETUSER nobody", "nil"),
    ("ACL CAT", "[\"keyspace\" ..."),
    ("ACL CAT none", "-ERR Unknown category 'none'"),
    ("ACL LOG", "[]"),
    ("ACL LOAD", "-ERR this server has no ACL file..."),
    ("ACL GENPASS", "\"..."),
    ("ACL DRYRUN default GET k", "+OK"),
    ("ACL SETUSER ann on", "-ERR users cannot be changed with commands..."),
    ("ACL DELUSER ann", "-ERR users cannot be changed with commands..."),
    ("ACL SAVE", "-ERR users cannot be changed with commands..."),
    ("ACL HELP", "[..."),
    ("SELECT 16", "-ERR DB index is out of range"),
    ("GET k", "-ERR this connection's last SELECT failed..."),
    ("SELECT 0", "+OK"),
    ("SELECT orders", "-ERR value is not an integer or out of range"),
    ("FLUSHDB", "-ERR this connection's last SELECT failed..."),
    ("SELECT 0", "+OK"),
    ("CLUSTER INFO", "-ERR This instance has cluster support disabled"),
    ("CLUSTER SLOTS", "-ERR This instance has cluster support disabled"),
    ("CLUSTER SHARDS", "-ERR This instance has cluster support disabled"),
    ("CLUSTER NODES", "-ERR This instance has cluster support disabled"),
    ("CLUSTER MYID", "-ERR This instance has cluster support disabled"),
    ("CLUSTER MYSHARD", "-ERR This instance has cluster support disabled"),
    ("CLUSTER KEYSLOT k", "-ERR This instance has cluster support disabled"),
    ("CLUSTER HELP", "-ERR This instance has cluster support disabled"),
    ("CLUSTER MEET", "-ERR This instance has cluster support disabled"),
    ("READONLY", "+OK"),
    ("READWRITE", "+OK"),
    ("ASKING", "-ERR This instance has cluster support disabled"),
    ("CLIENT ID", ":..."),
    ("CLIENT SETNAME ann", "+OK"),
    ("CLIENT GETNAME", "\"ann\""),
    ("CLIENT SETINFO LIB-NAME x", "+OK"),
    ("CLIENT REPLY ON", "+OK"),
    ("CLIENT NO-EVICT ON", "+OK"),
    ("CLIENT NO-TOUCH OFF", "+OK"),
    ("CLIENT STALE-READS ON", "+OK"),
    ("CLIENT STALE-READS off", "+OK"),
    ("CLIENT STALE-READS maybe", "-ERR syntax error"),
    ("CLIENT HELP", "[..."),
    ("CLIENT PAUSE 1", "-ERR unknown subcommand 'PAUSE': Skink does not support this Redis subcommand; see..."),
    ("CLIENT PAWS 1", "-ERR unknown subcommand 'PAWS'. Try CLIENT HELP."),
    ("MEMORY DOCTOR", "-ERR unknown subcommand 'DOCTOR': Skink does not support..."),
    ("DUMP k", "-ERR unknown command 'DUMP': Skink does not support this Redis command; to copy..."),
    ("json.get k", "-ERR unknown command 'json.get': Skink does not support..."),
    ("client|pause", "-ERR unknown command 'client|pause', with args..."),
    ("COMMAND GETKEYS COPY a b DB 0 REPLACE", "[\"a\" \"b\"]"),
    ("COMMAND GETKEYS MEMORY USAGE a SAMPLES 1", "[\"a\"]"),
    ("CLIENT INFO", "\"id=..."),
    ("CLIENT LIST", "\"id=..."),
    ("CLIENT LIST ID x", "-ERR Invalid client ID"),
    ("CLIENT LIST TYPE x", "-ERR Unknown client type 'x'"),
    ("CLIENT UNBLOCK x", "-ERR value is not an integer or out of range"),
    ("CLIENT UNBLOCK x y", "-ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
    ("CLIENT KILL x", "-ERR No such client"),
    ("CLIENT KILL ID 0", "-ERR client-id should be greater than 0"),
    ("CLIENT KILL ID 1 SKIPME", "-ERR syntax error"),
    ("COMMAND GETKEYS MSET a 1 b 2", "[\"a\" \"b\"]"),
    ("COMMAND GETKEYS DELETE a IFVALUE v", "[\"a\"]"),
    ("COMMAND GETKEYS GET", "-ERR Invalid number of arguments specified for command"),
    ("COMMAND GETKEYS PING x", "-ERR The command has no key arguments"),
    ("COMMAND GETKEYS NONSENSE x", "-ERR Invalid command specified"),
    ("COMMAND GETKEYSANDFLAGS GET a", "[[\"a\" [+RO +access]]]"),
    ("COMMAND GETKEYSANDFLAGS BITOP OR a b", "[[\"a\" [+RW +access +update]] [\"b\" [+RO +access]]]"),
    ("COMMAND GETKEYSANDFLAGS BITFIELD a GET u8 0", "[[\"a\" [+RO +access]]]"),
    ("COMMAND GETKEYS LCS a b LEN", "[\"a\" \"b\"]"),
    ("COMMAND LIST FILTERBY PATTERN CLIENT|?I*", "[\"client|list\" \"client|kill\"]"),
    ("COMMAND LIST FILTERBY ACLCAT transaction", "[\"multi\" \"exec\" \"discard\" \"watch\" \"unwatch\"]"),
    ("COMMAND LIST FILTERBY MODULE x", "[]"),
    ("COMMAND", "[..."),
    ("COMMAND COUNT", ":..."),
    ("COMMAND LIST", "[..."),
    ("COMMAND INFO get none", "[[\"get\" :2 [..."),
    ("COMMAND DOCS get", "..."),
    ("COMMAND HELP", "[..."),
    ("CONFIG GET maxmemory", "..."),
    ("CONFIG HELP", "[..."),
    ("CONFIG SET a b", "-ERR ..."),
    ("CONFIG SET slowlog-max-len 0", "+OK"),
    ("CONFIG RESETSTAT", "+OK"),
    ("INFO", "..."),
    ("INFO server nothing", "..."),
    ("TIME", "[..."),
    ("CHECKPOINT", "+OK"),
    ("CHECKPOINT HOLD 60", "\"/..."),
    ("CHECKPOINT RELEASE", "+OK"),
    ("CHECKPOINT HELP", "[..."),
    ("BACKUP READ 0 0 1", "-ERR this connection has no backup in progress..."),
    ("BACKUP HASH 0 -1 1", "-ERR value is not an integer or out of range"),
    ("BACKUP ARCHIVE", "-ERR this connection has no backup in progress..."),
    ("BACKUP OPEN -1", "-ERR value is not an integer or out of range"),
    ("BACKUP END", "-ERR this connection has no backup in progress..."),
    ("BACKUP BEGIN x", "-ERR wrong number of arguments..."),
    ("BACKUP HELP", "[..."),
    ("COMPACT", "[\"bytes_before\" :..."),
    ("EXPORT NEXT 0", "-ERR this connection has no export in progress..."),
    ("EXPORT BEGIN", "[:1 :1 :0 ..."),
    ("EXPORT BEGIN", "-ERR this connection has an export in progress..."),
    ("EXPORT NEXT 0", "[[\"k\" \"v\" :..."),
    ("EXPORT NEXT 0 k l", "-ERR syntax error"),
    ("EXPORT NEXT 0 k", "[]"),
    ("EXPORT READ 0 GET k", "\"v\""),
    ("EXPORT READ 0 DEL k", "-ERR EXPORT READ runs only..."),
    ("EXPORT READ 0 EXPORT READ 0 GET k", "-ERR EXPORT READ runs only..."),
    ("EXPORT NEXT 15", "[]"),
    ("EXPORT NEXT 16", "-ERR..."),
    ("EXPORT DELIVERIES", ":0"),
    ("EXPORT END", "+OK"),
    ("EXPORT NEXT 0", "-ERR this connection has no export in progress..."),
    ("EXPORT HELP", "[..."),
    ("SAVE", "+OK"),
    ("BGSAVE", "+Background saving started"),
    ("BGSAVE SCHEDULE", "+Background saving started"),
    ("LASTSAVE", ":1..."),
    ("ROLE", "[\"master\" :0 []]"),
    ("WAIT 0 100", ":0"),
    ("WAIT 1 10", ":0"),
    ("WAITAOF 1 1 0", "[:1 :0]"),
    ("SLOWLOG GET 5", "[]"),
    ("SLOWLOG LEN", ":0"),
    ("SLOWLOG RESET", "+OK"),
    ("SLOWLOG HELP", "[..."),
    ("REPLICA HELP", "[..."),
    ("REPLICA ADD 4 127.0.0.1:1", "-ERR..."),
    ("REPLICA REMOVE 4", "-ERR..."),
    ("UPGRADE HELP", "[..."),
    ("UPGRADE FINALIZE", "+OK"),
    ("SHARD HELP", "[..."),
    ("SHARD RETIRE 1", "-ERR this server does not use the Redis Cluster protocol..."),
    ("SHARD CANCEL 1", "+OK"),
    ("SHARD CANCEL x", "-ERR the id of a split must be..."),
    ("SHARD REPLACE 1", "-ERR the cluster is active, and nothing has changed..."),
    ("SHARD ACTIVATE 1", "+OK"),
    ("PUBLISH c x", ":0"),
    ("SPUBLISH c x", ":0"),
    ("PUBSUB CHANNELS", "[]"),
    ("PUBSUB SHARDCHANNELS *", "[]"),
    ("PUBSUB NUMSUB c", "[\"c\" :0]"),
    ("PUBSUB SHARDNUMSUB", "[]"),
    ("PUBSUB NUMPAT", ":0"),
    ("PUBSUB HELP", "[..."),
    ("LATENCY LATEST", "[]"),
    ("LATENCY RESET", ":0"),
    ("LATENCY HELP", "[..."),
    ("HELLO", "..."),
    ("NONSENSE a b", "-ERR unknown command 'NONSENSE', with args beginning with: 'a' 'b' "),
];

const SCRIPTS: &[(&str, &str)] = &[
    ("EVAL return{KEYS[1],ARGV[1]} 1 k a", r#"["k" "a"]"#),
    ("EVAL_RO return(2) 0", ":2"),
    ("SCRIPT LOAD return(1)", "\"930269f31393d0be681588b6ab08dccee7d6bb67\""),
    ("SCRIPT EXISTS 930269f31393d0be681588b6ab08dccee7d6bb67 x", "[:1 :0]"),
    ("EVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 0", ":1"),
    ("SCRIPT FLUSH", "+OK"),
    ("EVALSHA_RO 930269f31393d0be681588b6ab08dccee7d6bb67 0", "-NOSCRIPT..."),
    ("SCRIPT KILL", "-NOTBUSY..."),
    ("SCRIPT SHOW x", "-NOSCRIPT No matching script."),
    ("SCRIPT DEBUG NO", "+OK"),
    ("SCRIPT DEBUG YES", "-ERR Skink has no Lua debugger..."),
    ("SCRIPT HELP", "[..."),
];

/// These run last, because they leave the connection in a state that the client does not expect.
const LAST: &[(&str, &str)] = &[("RESET", "+RESET"), ("QUIT", "+OK")];

const DIALOGUES: &[&[(&str, &str)]] = &[
    // Each collection type leaves no keys behind.
    collections::HASHES,
    collections::LISTS,
    collections::SETS,
    sorted_set::SORTED_SETS,
    sorted_set::GEO,
    sorted_set::SORT,
    stream::STREAMS,
    SCRIPTS,
    VALUES,
    KEYS,
    SERVER,
    LAST,
];

#[test]
fn every_command_works_in_resp2_and_resp3() {
    let _watchdog = Watchdog::minutes(5, "every_command_works_in_resp2_and_resp3");
    for mut connection in [Server::start(crate::scripts::LONG_TIMEOUT)]
        .iter()
        .flat_map(|server| [server.connect(), server.connect_resp3()])
    {
        say(&mut connection, "FLUSHALL");
        for dialogue in DIALOGUES {
            check(&mut connection, dialogue);
        }
    }
}

#[test]
fn catalog_covers_every_command() {
    let _watchdog = Watchdog::minutes(5, "catalog_covers_every_command");
    let server = Server::start(&[]);
    let mut connection = server.connect();
    let all: Vec<Vec<Value>> = redis::cmd("COMMAND").query(&mut connection).unwrap();
    let name = |info: &Value| match info {
        Value::BulkString(name) => String::from_utf8(name.clone()).unwrap(),
        other => panic!("a name: {other:?}"),
    };
    let mut names = BTreeSet::new();
    for info in &all {
        let Value::Array(subcommands) = &info[9] else { panic!("subcommands: {info:?}") };
        for subcommand in subcommands {
            let Value::Array(info) = subcommand else { panic!("a subcommand: {subcommand:?}") };
            names.insert(name(&info[0]).replace('|', " "));
        }
        if subcommands.is_empty() || name(&info[0]) == "command" {
            names.insert(name(&info[0]));
        }
    }
    assert!(names.len() > 80, "{names:?}");
    for (line, _) in DIALOGUES.concat() {
        let words: Vec<String> = line.split(' ').take(2).map(str::to_lowercase).collect();
        names.remove(&words[0]);
        names.remove(&words.join(" "));
    }
    // These are answered with a stream of frames, and have tests of their own.
    names.retain(|name| !name.ends_with("subscribe") && name != "monitor");
    assert!(names.is_empty(), "not tried: {names:?}");
}

#[test]
fn maps_and_nulls_follow_protocol_version() {
    let _watchdog = Watchdog::minutes(5, "maps_and_nulls_follow_protocol_version");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    assert_eq!(wire.say("GET none"), "$-1\\r\\n");
    assert_eq!(wire.say("CONFIG GET databases"), "*2\\r\\n$9\\r\\ndatabases\\r\\n$2\\r\\n16\\r\\n");
    assert!(wire.say("HELLO 3").starts_with("%7\\r\\n"));
    assert_eq!(wire.say("GET none"), "_\\r\\n");
    assert_eq!(wire.say("CONFIG GET databases"), "%1\\r\\n$9\\r\\ndatabases\\r\\n$2\\r\\n16\\r\\n");
    assert!(wire.say("HELLO 4").starts_with("-NOPROTO "));
    assert_eq!(wire.say("GET none"), "_\\r\\n");
    assert!(wire.say("HELLO 2").starts_with("*14\\r\\n"));
    assert_eq!(wire.say("GET none"), "$-1\\r\\n");
}
