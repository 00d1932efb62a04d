"""What the sweep measures: data sets, and the rows that run on each in order."""

from collections.abc import Callable
from typing import Any

from scripts import SHA
from templates import Data, Row

JOB = (
    '{{"class":"InvoiceMailer","queue":"default","args":[{r},"{v32}",{{"locale":"en","attempt":1,"template":"invoice"}}],'
    '"retry":true,"jid":"{v24}","created_at":1900000000.{r},"enqueued_at":1900000000.{r},"trace":"{v64}"}}'
)
USER = "name {v12} email {v20} age {r%60+18} city city{r%100} visits 0"


def row(name: str, request: str, **settings: Any) -> Row:
    """A row of pipelines, whose count falls with the length of its request."""
    return Row(name, request, **{"count": min(24_000, max(1_280, 120_000 // (request.count("{") + 1))), **settings})


def alone(name: str, request: str, **settings: Any) -> Row:
    """A row as most applications send it: many clients, and no pipelines."""
    return Row(name, request, **{"count": 8_000, "clients": 32, "depth": 1, **settings})


def heavy(name: str, request: str, count: int = 20, **settings: Any) -> Row:
    """A row of one client."""
    return Row(name, request, **{"count": count, "clients": 1, "depth": 1, **settings})


def filling(command: str, element: str, share: int = 1) -> tuple[str, Callable[[int], int]]:
    """A step that adds as many elements as the size, or a share of that, by hundreds."""
    return command + f" {element}" * 100, lambda n: n // 100 // share


EMPTY = Data()
STRINGS = Data((filling("MSET", "key:{m} {v100}"),))
HASHES = Data((("HSET user:{i} " + USER, lambda n: n),))
SMALL = Data(
    (
        ("RPUSH list:{i}" + " {v16}" * 10, lambda n: n // 5),
        ("SADD set:{i}" + " tag{r%50}" * 10, lambda n: n // 5),
        ("ZADD zset:{i}" + " {r} m{m%10}" * 10, lambda n: n // 5),
    ),
    keys=lambda n: n // 5,
)
MEDIUM = Data(
    (
        ("RPUSH list:{i}" + " {v40}" * 200, lambda n: n // 50),
        ("HSET hash:{i}" + " f{m%100} {v20}" * 100, lambda n: n // 50),
        ("SADD set:{i}" + " {r%1000}" * 200, lambda n: n // 50),
        ("ZADD zset:{i}" + " {r} member:{m%200}" * 200, lambda n: n // 50),
        ("HSET job:{i} data {v10000} progress 0 name mail", lambda n: n // 50),
    ),
    keys=lambda n: n // 50,
)
HUGE = Data(
    (
        filling("RPUSH list", "element:{m}"),
        filling("HSET hash", "field:{m} {v16}"),
        filling("SADD set", "member:{m}"),
        filling("SADD set2", "member:{r}", 10),
        filling("ZADD zset", "{r} member:{m}"),
        filling("ZADD zset2", "{r} member:{r}", 10),
        ("SADD few" + " member:{r}" * 100, lambda _: 1),
        filling("RPUSH numbers", "{r}", 10),
    )
)
GEO_AND_BITS = Data(
    (
        filling("GEOADD geo", "10.{r%100000:05} 50.{r%100000:05} place:{m}"),
        ("PFADD dense:{i%100}" + " {v8}" * 500, lambda _: 1_000),
        ("SETRANGE bits:{i} 0 {v1000000}", lambda _: 8),
        ("SETRANGE days:{i} 0 {v8000}", lambda _: 1_000),
    )
)
STREAMS = Data(
    (
        ("XADD events {i+1}-0 type click user {r} data {v60}", lambda n: n),
        ("XGROUP CREATE events workers 0; XGROUP CREATE events stale 0", lambda _: 1),
        ("XREADGROUP GROUP workers w COUNT 5000 STREAMS events >", lambda _: 1),
        ("XREADGROUP GROUP stale gone COUNT 5000 STREAMS events >", lambda _: 10),
        ("XADD capped * type click user {r} data {v60}", lambda _: 10_000),
        ("XGROUP CREATE live workers $ MKSTREAM", lambda _: 1),
    )
)
VALUES = Data((("SET page:{i} {v100000}", lambda _: 500), ("SET blob:{i} {v5000000}", lambda _: 8)))
EXPIRING = Data((("SET key:{i} {v100} EX {r%3600+3600}", lambda n: n),))
TLS = Data(
    (filling("MSET", "key:{m} {v100}", 10), ("SET page:{i} {v100000}", lambda _: 100)), lambda n: n // 10, tls=True
)

SIDEKIQ = "MULTI; SADD queues default; LPUSH queue:default " + JOB + "; EXEC"
RQ = (
    "MULTI; SADD rq:queues rq:queue:default; HSET rq:job:{i} status queued; HSET rq:job:{i} created_at {v26} data {v200}"
    " origin default description {v40} enqueued_at {v26} timeout 180; RPUSH rq:queue:default {i}; EXEC"
)
CELERY = (
    "MULTI; ZADD unacked_index {i} tag{i}; HSET unacked tag{i} {v900}; EXEC |"
    "MULTI; SETEX celery-task-meta-{i} 86400 {v200}; PUBLISH celery-task-meta-{i} {v200}; EXEC |"
    "MULTI; ZREM unacked_index tag{i}; HDEL unacked tag{i}; EXEC"
)

TABLE: list[tuple[Data, list[Row]]] = [
    (STRINGS, [
        row("GET", "GET key:{k}"),
        row("SET", "SET key:{k} {v100}"),
        alone("SET EX, no pipelines", "SET key:{k} {v100} EX 3600"),
        row("INCR and EXPIRE", "INCR count:{k}; EXPIRE count:{k} 3600"),
        row("SET and GET in turn", "SET key:{k} {v100}; GET key:{r}"),
        row("MGET of 100", "MGET" + " key:{r}" * 100, depth=1),
        row("MSET of 100", "MSET" + " key:{r} {v100}" * 100, depth=1),
        alone("SET NX of a key that exists", "SET key:{k} {v20} NX PX 30000"),
        heavy("SCAN of all keys, MATCH and COUNT 1000", "SCAN 0 MATCH key:12* COUNT 1000", 10, follow=True),
        heavy("SCAN of all keys, COUNT 100", "SCAN 0 COUNT 100", 5, follow=True),
        heavy("KEYS with a prefix", "KEYS key:1234*"),
        heavy("KEYS with a suffix", "KEYS *:1234"),
        row("RANDOMKEY", "RANDOMKEY"),
        alone("DBSIZE", "DBSIZE"),
        heavy("INFO", "INFO", 500),
        row("TYPE, TTL and MEMORY USAGE", "TYPE key:{k}; TTL key:{k}; MEMORY USAGE key:{k}"),
        alone("WATCH, GET, MULTI, SET, EXEC", "WATCH key:{k}; GET key:{k} | MULTI; SET key:{k} {v100}; EXEC", count=4_000),
        alone("script: rate limiter", f"EVALSHA {SHA['limiter']} 1 limit:{{k%1000}}"),
        heavy("script: rate limiter, one client", f"EVALSHA {SHA['limiter']} 1 limit:{{k%1000}}", 1_000),
        alone("script: lock and release", f"SET lock:{{k}} {{i}} NX PX 30000 | EVALSHA {SHA['release']} 1 lock:{{k}} {{i}}"),
        alone("script: EVAL with its source", "EVAL @window 1 window:{k%100} {i}"),
        heavy("script: EVALSHA_RO, one client", f"EVALSHA_RO {SHA['get']} 1 key:{{k}}", 2_000),
        row("script: cjson", f"EVALSHA {SHA['json']} 1 json:{{k}} " + JOB),
        alone("script: 100 reads", f"EVALSHA {SHA['loop']} 0 {{k/2}}", count=1_600),
        row("script and SET in turn, pipelined", f"EVALSHA {SHA['limiter']} 1 limit:{{k}}; SET key:{{k}} {{v100}}", clients=1),
        alone("FCALL in a library of 50 functions", "FCALL f7 1 calls:{k%1000}"),
        row("tracking: GET and SET", "GET key:{k};" * 9 + "SET key:{r} {v100}", count=6_400, greeting="HELLO 3; CLIENT TRACKING ON"),
        row("tracking: SET with 50 BCAST clients", "SET key:{k} {v100}", listeners=50, listen="HELLO 3; CLIENT TRACKING ON BCAST"),
    ]),
    (HASHES, [
        row("small hashes: HGETALL", "HGETALL user:{k}"),
        row("small hashes: HSET", "HSET user:{k} email {v20}"),
        alone("small hashes: HINCRBY, no pipelines", "HINCRBY user:{k} visits 1"),
        row("small hashes: EXPIRE", "EXPIRE user:{k} 3600"),
        row("small hashes: create with EXPIRE", "HSET session:{i} " + USER + "; EXPIRE session:{i} 3600"),
        row("small hashes: HEXPIRE", "HEXPIRE user:{k} 3600 FIELDS 1 email"),
        row("small hashes: RESTORE", "RESTORE copy:{i} 0 @dump:user:1"),
        row("small hashes: DEL", "DEL user:{i}"),
    ]),
    (SMALL, [
        row("small lists: LPUSH and LTRIM", "LPUSH list:{d} {v16}; LTRIM list:{d} 0 9"),
        row("small lists: LRANGE", "LRANGE list:{d} 0 -1"),
        row("small sets: SADD and SREM", "SADD set:{d} new; SREM set:{d} new"),
        row("small sorted sets: ZINCRBY", "ZINCRBY zset:{d} 1 m{r%10}"),
        row("small sorted sets: ZRANGE WITHSCORES", "ZRANGE zset:{d} 0 -1 WITHSCORES"),
    ]),
    (MEDIUM, [
        row("lists of 200: LPUSH and LTRIM", "LPUSH list:{d} {v40}; LTRIM list:{d} 0 199"),
        row("lists of 200: LRANGE of 50", "LRANGE list:{d} 0 49"),
        row("hashes of 100: HGET", "HGET hash:{d} f{r%100}"),
        row("hashes of 100: HSET", "HSET hash:{d} f{r%100} {v20}"),
        row("hashes of 100: HGETALL", "HGETALL hash:{d}", count=6_400),
        row("hashes with 10 KB: HINCRBY", "HINCRBY job:{d} progress 1"),
        row("sets of 200: SISMEMBER", "SISMEMBER set:{d} {r%1000}"),
        row("sets of 200: SINTER", "SINTER set:{d} set:{r%1000}", count=6_400),
        row("sorted sets of 200: ZADD", "ZADD zset:{d} {r} member:{r%200}"),
        row("sorted sets of 200: ZREVRANGE of 20", "ZREVRANGE zset:{d} 0 19 WITHSCORES"),
    ]),
    (HUGE, [
        row("huge list: LRANGE of 100", "LRANGE list {k/2} {k/2+99}", count=6_400),
        heavy("huge list: LPOS", "LPOS list element:{k}", 100),
        heavy("huge list: LREM and RPUSH", "LREM list 1 element:{k}; RPUSH list element:{k}", 100),
        row("huge list: LMOVE", "LMOVE list list LEFT RIGHT"),
        row("huge hash: HINCRBY", "HINCRBY hash count:{k} 1"),
        heavy("huge hash: HGETALL", "HGETALL hash", 5),
        heavy("huge hash: HSCAN of all, COUNT 100", "HSCAN hash 0 COUNT 100", 5, follow=True),
        row("huge hash: HEXPIRE", "HEXPIRE hash 3600 FIELDS 1 field:{k}"),
        row("huge set: SRANDMEMBER of 10", "SRANDMEMBER set 10"),
        row("huge set: SINTER with 100", "SINTER set few", count=3_200),
        heavy("huge set: SINTER with a tenth", "SINTER set set2"),
        heavy("huge set: SUNIONSTORE", "SUNIONSTORE union set set2", 5),
        row("huge set: SPOP and SADD", "SPOP set; SADD set new:{i}"),
        row("huge sorted set: ZRANGEBYSCORE of 100", "ZRANGEBYSCORE zset {k} +inf WITHSCORES LIMIT 0 100", count=6_400),
        row("huge sorted set: ZREVRANK", "ZREVRANK zset member:{k}"),
        row("huge sorted set: ZINCRBY", "ZINCRBY zset {r%100} member:{k}"),
        alone("huge sorted set: ZADD in MULTI", "MULTI; ZADD zset {r} member:{k}; EXEC"),
        alone("huge sorted set: ZADD, then in MULTI", "ZADD zset {r} member:{k} | MULTI; ZADD zset {r} member:{r}; EXEC"),
        alone("huge sorted set: ZADD, then in a script", f"ZADD zset {{r}} member:{{k}} | EVALSHA {SHA['zadd']} 1 zset {{r}} member:{{r}}"),
        heavy("huge sorted set: SCAN after 1,000 ZADDs", "ZADD zset {r} member:{r};" * 1_000 + "| SCAN 0 COUNT 1", 50),
        heavy("huge sorted set: ZUNIONSTORE", "ZUNIONSTORE zunion 2 zset2 set2", 5),
        row("huge sorted set: ZPOPMIN and ZADD", "ZPOPMIN zset; ZADD zset {n*2} new:{i}"),
        heavy("huge sorted set: ZREMRANGEBYSCORE", "ZREMRANGEBYSCORE zset {i*1000+30000} {i*1000+30999}", 40),
        heavy("SORT of a tenth", "SORT numbers LIMIT 0 100"),
        row("huge collection: RENAME", "RENAME hash other; RENAME other hash", count=6_400, clients=1),
        heavy("huge collection: COPY and UNLINK", "COPY set copy; UNLINK copy", 5),
        heavy("huge collection: DUMP", "DUMP set", 5),
        heavy("huge collection: RESTORE", "RESTORE restored 0 @dump:zset2 REPLACE", 5),
        heavy("huge collection: DEL", "DEL list hash set zset", 1),
    ]),
    (GEO_AND_BITS, [
        row("GEOADD", "GEOADD geo 10.{r%100000:05} 50.{r%100000:05} place:{k}"),
        row("GEOSEARCH within 1 km", "GEOSEARCH geo FROMMEMBER place:{k} BYRADIUS 1 km ASC COUNT 10 WITHDIST", count=3_200),
        row("PFADD", "PFADD dense:{k%100} {v8}"),
        row("PFCOUNT", "PFCOUNT dense:{k%100}"),
        heavy("PFMERGE of 30", "PFMERGE month" + " dense:{r%100}" * 30, 200),
        row("SETBIT in 1 MB", "SETBIT bits:{k%4} {r*79%8000000} 1"),
        row("SETBIT in 8 KB", "SETBIT days:{k%1000} {r%64000} 1"),
        heavy("BITCOUNT of 1 MB", "BITCOUNT bits:{k%4}", 200),
        heavy("BITOP AND of 1 MB", "BITOP AND both bits:0 bits:1", 50),
    ]),
    (STREAMS, [
        row("XADD MAXLEN ~", "XADD capped MAXLEN ~ 10000 * type click user {r} data {v60}"),
        row("XADD to many streams", "XADD device:{k/10} MAXLEN ~ 100 * temperature {r%40} data {v20}"),
        row("XRANGE of 100", "XRANGE events {k} + COUNT 100", count=3_200),
        alone("XREADGROUP and XACK", "XREADGROUP GROUP workers w{c} COUNT 1 STREAMS events > | XACK events workers {i+1}-0"),
        heavy("XAUTOCLAIM of 100", "XAUTOCLAIM events stale w{i%4} 0 {i*100} COUNT 100", 400),
        heavy("XPENDING and XINFO GROUPS", "XPENDING events stale; XINFO GROUPS events", 1_000),
        alone("XADD to 50 waiting XREADGROUP", "XADD live * data {v60}", clients=4, count=3_000, listeners=50, repeat=True,
              listen="XREADGROUP GROUP workers w{c} COUNT 1 BLOCK 0 NOACK STREAMS live >"),
    ]),
    (VALUES, [
        alone("GET of 100 KB", "GET page:{k%500}", count=3_200, clients=8),
        alone("SET of 100 KB", "SET page:{k%500} {v100000}", count=800, clients=8),
        heavy("GET of 5 MB", "GET blob:{k%8}", 60),
        heavy("SET of 5 MB", "SET blob:{k%8} {v5000000}", 16),
        row("APPEND to 100 KB", "APPEND page:{k%100} {v100}"),
        alone("SET of 100 KB, then EXPIRE", "SET page:{k%500} {v100000}; EXPIRE page:{k%500} 3600", count=800, clients=8),
    ]),
    (EMPTY, [
        alone("MULTI of Sidekiq", SIDEKIQ),
        alone("MULTI of RQ", RQ),
        alone("MULTI of Celery", CELERY, count=3_200),
        heavy("MULTI of 1,000 SETs", "MULTI;" + "SET key:{r} {v100};" * 1_000 + "EXEC", 40),
        alone("LPUSH to 50 waiting BRPOP", "LPUSH queue:mail " + JOB, clients=4, count=3_000, listeners=50, repeat=True,
              listen="BRPOP queue:urgent queue:mail 0"),
        heavy("BRPOP of an empty queue by 200 workers, 3 s", "", 1, listeners=200, listen="BRPOP queue:none 1", repeat=True, linger=3),
        heavy("PUBLISH to nobody, one client", "PUBLISH nobody {v100}", 2_000),
        alone("PUBLISH to 1 subscriber", "PUBLISH news {v100}", listeners=1, listen="SUBSCRIBE news"),
        alone("PUBLISH to 100 subscribers", "PUBLISH news {v100}", count=1_600, listeners=100, listen="SUBSCRIBE news"),
        alone("PUBLISH to 1,000 subscribers", "PUBLISH news {v100}", count=320, listeners=1_000, listen="SUBSCRIBE news"),
        alone("PUBLISH with 1,000 patterns", "PUBLISH room{k%1000}:a {v100}", listeners=1_000, listen="PSUBSCRIBE room{c}:*"),
        alone("SUBSCRIBE and UNSUBSCRIBE", "HELLO 3; SUBSCRIBE result{i} | UNSUBSCRIBE result{i}", count=3_200),
        heavy("a connection for each GET", "GET key:{k}", 2_000, reconnect=True),
        alone("GET beside 5,000 idle connections", "GET key:{k}", listeners=5_000),
        heavy("5,000 idle connections, 3 s", "", 1, listeners=5_000, linger=3),
    ]),
    (EMPTY, [
        row("mass expiry of keys", "SET key:{i} {v100} PX 300", count=100_000, depth=50, until_empty=True),
        row("mass expiry of fields", "HSETEX hash:{i%1000} PX 300 FIELDS 1 f{i} {v20}", count=50_000, depth=50, until_empty=True),
    ]),
    (EXPIRING, [heavy("idle with keys that expire later, 3 s", "", 1, linger=3)]),
    (TLS, [
        alone("TLS: GET", "GET key:{d}"),
        alone("TLS: GET of 100 KB", "GET page:{k%100}", count=1_600, clients=8),
        heavy("TLS: a connection for each GET", "GET key:{d}", 300, reconnect=True),
    ]),
]  # fmt: skip
