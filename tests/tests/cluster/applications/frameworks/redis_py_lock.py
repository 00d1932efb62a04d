"""Competes for redis-py's lock through all the servers whose URLs are the arguments."""

import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase

from redis import Redis
from redis.exceptions import LockNotOwnedError

first, second, third = servers = [Redis.from_url(url) for url in sys.argv[1:]]


def increment(db):
    with db.lock("lock"):
        db.set("counter", int(db.get("counter") or 0) + 1)


with ThreadPoolExecutor(6) as pool:
    list(pool.map(increment, servers * 20))
assert first.get("counter") == b"60"

expired, held = first.lock("lock", timeout=0.2), second.lock("lock", timeout=1000)
assert expired.acquire(blocking=False) and held.acquire()
TestCase().assertRaises(LockNotOwnedError, expired.extend, 1)
TestCase().assertRaises(LockNotOwnedError, expired.release)
assert not third.lock("lock").acquire(blocking=False)
assert held.extend(1000) and third.ttl("lock") > 1000
assert held.reacquire() and 0 < third.ttl("lock") <= 1000
held.release()
assert not third.exists("lock")
