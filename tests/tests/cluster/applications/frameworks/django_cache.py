"""Uses django-redis as one cache through all the servers whose URLs are the arguments."""

import sys
from concurrent.futures import ThreadPoolExecutor

from django.conf import settings
from django.core.cache import caches

urls = sys.argv[1:]
settings.configure(CACHES={url: {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"{url}/1"} for url in urls})
first, second, third = (caches[url] for url in urls)

first.set_many({"user:1": {"name": "Ann"}, "user:2": [2], "counter": 0, "guarded": 0}, timeout=3600)
assert second.get_many(["user:1", "user:2", "user:3"]) == {"user:1": {"name": "Ann"}, "user:2": [2]}
assert not third.add("user:1", "other")
assert third.delete_pattern("user:*") == 2
assert first.get("user:1") is None


def increment_under_lock(url):
    with caches[url].lock("lock"):
        caches[url].set("guarded", caches[url].get("guarded") + 1)


with ThreadPoolExecutor(6) as pool:
    # If its script fails, incr() silently falls back to GET and SET, which return some numbers twice.
    assert sorted(pool.map(lambda url: caches[url].incr("counter"), urls * 100)) == list(range(1, 301))
    list(pool.map(increment_under_lock, urls * 5))
assert second.decr("guarded", 5) == 10
assert 0 < second.ttl("counter") <= 3600
first.clear()
assert third.keys("*") == []
