"""Writes five times a limit of 4 MiB to Django's cache at the URL in the argument, and checks what stays."""

import sys

import redis
from django.conf import settings
from django.core.cache import caches

LIMIT, VALUE, BATCH = 4 << 20, "x" * 4000, 20

url = f"{sys.argv[1]}/1"
settings.configure(CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": url}})
cache, server = caches["default"], redis.Redis.from_url(url)
server.set("session", "kept")


def store(entries):
    """Repeats a write that was in flight when the leader died."""
    while True:
        try:
            return cache.set_many(entries, timeout=None)
        except redis.ResponseError as error:
            assert "UNCERTAIN" in str(error), error


hot = {f"hot:{number}": VALUE for number in range(BATCH)}
store(hot)
size = server.memory_usage(":1:hot:0")
rounds = 5 * LIMIT // size // BATCH
misses = 0
for turn in range(rounds):
    store({f"page:{turn}:{number}": VALUE for number in range(BATCH)})
    assert (server.dbsize() - 1) * size <= 1.2 * LIMIT
    # These reads are at a follower, and the leader must learn of them.
    missing = hot.keys() - cache.get_many(hot).keys()
    misses += len(missing)
    store(dict.fromkeys(missing, VALUE))
    if turn == rounds // 2:
        print("half", flush=True)
assert server.dbsize() * size > 0.8 * LIMIT
assert server.get("session") == b"kept"
# Without the reads, each hot key would be evicted four times.
assert misses < 2 * BATCH, misses
