"""Reads a key through the client-side cache of redis-py. For each line of input, prints the next number that it has."""

import sys
import time

import redis
from redis.cache import CacheConfig

client = redis.Redis.from_url(f"redis://{sys.argv[1]}", protocol=3, cache_config=CacheConfig(), decode_responses=True)


def read():
    try:
        return client.get("cached")
    except redis.RedisError:
        return None


def server_reads():
    return client.info("commandstats").get("cmdstat_get", {}).get("calls", 0)


for expected, _ in enumerate(sys.stdin, start=1):
    while read() != str(expected):
        time.sleep(0.01)
    # An invalidation of everything may come at any time, so a hit can take several attempts.
    while True:
        before = server_reads()
        value = read()
        if server_reads() == before:
            break
    print(value, "from the cache", flush=True)
