//! The names of Redis's commands and categories, which tell what Skink lacks from what is mistyped.
//!
//! A request for such a command gets an error that says so, and an ACL rule with such a name has no effect. Any other
//! unknown name in a rule is an error, because ignoring a mistyped `-flushall` would leave the command allowed.

use skink_commands::redis_files;
use std::collections::HashSet;
use std::sync::LazyLock;

/// The commands of Redis 8.8 and Valkey 9.1, and the subcommands of those that Skink also has.
const COMMANDS: &str = "\
    acl acl|cat acl|deluser acl|dryrun acl|genpass acl|getuser acl|help acl|list acl|load acl|log acl|save acl|setuser \
    acl|users acl|whoami append arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen \
    armget armset arnext arop arring arscan arseek arset asking auth bgrewriteaof bgsave bitcount bitfield bitfield_ro \
    bitop bitpos blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin client client|caching client|capa \
    client|getname client|getredir client|help client|id client|import-source client|info client|kill client|list \
    client|no-evict client|pause client|reply client|setname client|tracking client|trackinginfo client|unblock \
    client|unpause cluster clusterscan cluster|addslots cluster|addslotsrange cluster|bumpepoch \
    cluster|cancelslotmigrations cluster|count-failure-reports cluster|countkeysinslot cluster|delslots \
    cluster|delslotsrange cluster|failover cluster|flushslot cluster|flushslots cluster|forget cluster|getkeysinslot \
    cluster|getslotmigrations cluster|help cluster|info cluster|keyslot cluster|links cluster|meet \
    cluster|migrateslots cluster|migration cluster|myid cluster|myshardid cluster|nodes cluster|replicas \
    cluster|replicate cluster|reset cluster|saveconfig cluster|set-config-epoch cluster|setslot cluster|shards \
    cluster|slaves cluster|slot-stats cluster|slots cluster|syncslots command commandlog command|count command|docs \
    command|getkeys command|getkeysandflags command|help command|info command|list config config|get config|help \
    config|resetstat config|rewrite config|set copy dbsize debug decr decrby del digest discard dump echo eval eval_ro \
    evalsha evalsha_ro exec exists expire expireat expiretime failover fcall fcall_ro flushall flushdb function geoadd \
    geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch geosearchstore get \
    getbit getdel getex getrange getset hdel hello hexists hexpire hexpireat hexpiretime hget hgetall hgetdel hgetex \
    hincrby hincrbyfloat hkeys hlen hmget hmset hotkeys hpersist hpexpire hpexpireat hpexpiretime hpttl hrandfield \
    hscan hset hsetex hsetnx hstrlen httl hvals incr incrby incrbyfloat increx info keys lastsave latency \
    latency|doctor latency|graph latency|help latency|histogram latency|history latency|latest latency|reset lcs \
    lindex linsert llen lmove lmpop lolwut lpop lpos lpush lpushx lrange lrem lset ltrim memory memory|doctor \
    memory|malloc-stats memory|purge memory|stats mget migrate module monitor move mset msetex msetnx multi object \
    persist pexpire pexpireat pexpiretime pfadd pfcount pfdebug pfmerge pfselftest ping psetex psubscribe psync pttl \
    publish pubsub punsubscribe quit randomkey readonly readwrite rename renamenx replconf replicaof reset restore \
    restore-asking role rpop rpoplpush rpush rpushx sadd save scan scard script script|show sdiff sdiffstore select \
    set setbit setex setnx setrange shutdown sinter sintercard sinterstore sismember slaveof slowlog slowlog|get \
    slowlog|help slowlog|len slowlog|reset smembers smismember smove sort sort_ro spop spublish srandmember srem sscan \
    ssubscribe strlen subscribe substr sunion sunionstore sunsubscribe swapdb sync time touch trimslots ttl type \
    unlink unsubscribe unwatch vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr \
    vsim wait waitaof watch xack xackdel xadd xautoclaim xcfgset xclaim xdel xdelex xgroup xidmprecord xinfo xlen \
    xnack xpending xrange xread xreadgroup xrevrange xsetid xtrim zadd zcard zcount zdiff zdiffstore zincrby zinter \
    zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore \
    zrangestore zrank zrem zremrangebylex zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore \
    zrevrank zscan zscore zunion zunionstore";

/// The categories of Redis 8's arrays, and of the modules that come with it.
const MISSING_CATEGORIES: [&str; 9] =
    ["array", "bloom", "cms", "cuckoo", "json", "search", "tdigest", "timeseries", "topk"];

/// What precedes the dot in the commands of those modules.
const MODULE_PREFIXES: [&str; 8] = ["bf", "cf", "cms", "ft", "json", "tdigest", "topk", "ts"];

/// Returns whether Redis comes with a command of this lower-case name.
pub(super) fn is_built_in(name: &str) -> bool {
    static NAMES: LazyLock<HashSet<&str>> = LazyLock::new(|| COMMANDS.split(' ').collect());
    match name.split_once('.') {
        Some((prefix, _)) => MODULE_PREFIXES.contains(&prefix),
        None => NAMES.contains(name),
    }
}

/// Says what to do instead of a Redis command that Skink lacks, or lacks a subcommand of.
pub(super) fn advice(name: &str) -> &'static str {
    match name.to_ascii_lowercase().as_str() {
        "sync" | "psync" | "bgrewriteaof" => redis_files::EXPORT_ADVICE,
        "replicaof" | "slaveof" | "replconf" | "restore-asking" | "migrate" => {
            "to copy keys from Redis, run `skink import --from redis://HOST:PORT`; to copy them to Redis, run `skink \
             export --to redis://HOST:PORT`"
        }
        "cluster" => {
            "see CLUSTER HELP. Slots move with `skink slots move`, shards find each other through --shard-map, and \
             replicas elect their leader and change with REPLICA ADD and REPLICA REMOVE"
        }
        _ => "see COMMAND LIST, or docs/reference/differences.md",
    }
}

/// Returns whether Redis may have a command with this lower-case name. Names with a dot belong to modules.
pub fn is_command(name: &str) -> bool {
    name.contains('.') || is_built_in(name)
}

/// Returns whether this lower-case name is a category of Redis that Skink lacks.
pub fn is_missing_category(name: &str) -> bool {
    MISSING_CATEGORIES.contains(&name)
}
