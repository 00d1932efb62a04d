"""The scripts and the function library that every server of the sweep loads."""

import hashlib

SCRIPTS = {
    "limiter": "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 600) end return n",
    "release": "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0",
    "get": "return redis.call('GET', KEYS[1])",
    "zadd": "return redis.call('ZADD', KEYS[1], ARGV[1], ARGV[2])",
    "window": """redis.call('ZREMRANGEBYSCORE', KEYS[1], 0, ARGV[1] - 2000)
        if redis.call('ZCARD', KEYS[1]) >= 100 then return 0 end
        redis.call('ZADD', KEYS[1], ARGV[1], ARGV[1]) return redis.call('PEXPIRE', KEYS[1], 600000)""",
    "json": """local job = cjson.decode(ARGV[1]) job.retry_count = 1
        return redis.call('SET', KEYS[1], cjson.encode(job))""",
    "loop": "local n = 0 for i = 1, 100 do n = n + #redis.call('GET', 'key:' .. (ARGV[1] + i)) end return n",
    "library": "#!lua name=app\n"
    + "".join(
        f"redis.register_function('f{n}', function(k, a) return redis.call('INCRBY', k[1], {n}) end)\n"
        for n in range(50)
    ),
}
SHA = {name: hashlib.sha1(source.encode()).hexdigest() for name, source in SCRIPTS.items()}
