"""Checks the guide's lock and compare-and-set. The arguments are the sentinels' addresses."""
import sys, time
from concurrent.futures import ThreadPoolExecutor

from compare_and_set import update
from connect import connect
from lock import Lock

THREADS, ROUNDS = 4, 15
db = connect([(host, int(port)) for host, port in (address.split(":") for address in sys.argv[1:])])


def concurrently(action):
    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(lambda _: action(), range(THREADS * ROUNDS)))


def acquire(lock):
    while (token := lock.acquire()) is None:
        time.sleep(0.002)
    return token


# A holder whose lock has expired cannot disturb the next holder, and has the lower token.
old, new = Lock(db, "job", 50), Lock(db, "job", 600_000)
assert acquire(old) < acquire(new)
assert old.acquire() is None and not old.extend() and not old.release()
db.pexpire("job", 300_000)
assert new.extend() and db.pttl("job") > 300_000
assert new.release() and not new.release() and not new.extend() and not db.exists("job")

tokens = []


def increment_under_lock():
    lock = Lock(db, "job", 600_000)
    tokens.append(acquire(lock))
    db.set("locked", int(db.get("locked") or 0) + 1)
    assert lock.release()


concurrently(increment_under_lock)
assert int(db.get("locked")) == THREADS * ROUNDS
assert tokens == sorted(set(tokens)), tokens

values = concurrently(lambda: update(db, "compared", lambda old: int(old or 0) + 1))
assert sorted(values) == list(range(1, THREADS * ROUNDS + 1)), values
