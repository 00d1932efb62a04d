"""The requests whose instructions are counted. Changing any of them invalidates limits.toml."""

import random
import struct
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from resp import Client, encode

CONNECTIONS = 32
JOBS_PER_STEP = 16
JOBS = 960
SESSIONS = 20_000
# The fields of a hash that has about ten times the bytes of the simulated cache.
LARGE_HASH = 80_000

# The encoded requests that arrive together, for each connection.
Step = list[list[bytes]]


@dataclass(frozen=True)
class Plan:
    steps: list[Step]
    # What the totals are divided by. A job is one request, although it takes two calls.
    requests: int
    # Checks the data afterwards, so that a server cannot save instructions by skipping the work.
    is_outcome_correct: Callable[[Client], bool]


@dataclass(frozen=True)
class Workload:
    # Prepares an empty server through the client, and returns the requests to count.
    prepare: Callable[[Client], Plan]
    # The workload that writes the keys that this one reads.
    reads_from: str | None = None
    # Whether its requests write, so that the count includes a checkpoint.
    writes: bool = True
    # Whether to count the replay of the requests after a crash, instead of the requests.
    is_replayed: bool = False


def commands(make_command, is_outcome_correct, pipeline=16, steps=60, fill=()):
    """Returns the `prepare` function for one kind of command, which first sends the commands in `fill`. Every workload
    draws the same random numbers."""

    def prepare(client):
        for first in range(0, len(fill), 500):
            client.send(fill[first : first + 500])
            for _ in fill[first : first + 500]:
                client.receive()
        if fill:
            client.call("SAVE")
        numbers = random.Random(1)

        def number():
            return b"%012d" % numbers.randrange(10**9)

        def step():
            return [[encode(*make_command(number)) for _ in range(pipeline)] for _ in range(CONNECTIONS)]

        return Plan([step() for _ in range(steps)], steps * CONNECTIONS * pipeline, is_outcome_correct)

    return prepare


def set_key(number):
    return "SET", b"k:" + number(), "value"


def take_lock(number):
    return "SET", b"o:" + number(), "value", "NX", "PX", 600_000


def count_event(number):
    return "INCR", b"c:" + number()[-3:]


def get_key(number):
    return "GET", b"k:" + number()


def push_element(number):
    return "LPUSH", "l", b"e:" + number()


def set_field(number):
    return "HSET", "h", b"e:" + number(), "value"


def add_member(number):
    return "ZADD", "z", number(), b"e:" + number()


def get_session(number):
    return "HGETALL", b"session:%d" % (int(number()) % SESSIONS)


def change_field(number):
    return "HSET", "h", b"e:%d" % (int(number()) % LARGE_HASH), b"%100s" % number()


def sessions():
    fields = "name", "twelve bytes", "email", "twenty bytes of text", "age", 42, "city", "Hamburg", "visits", 0
    return [encode("HSET", b"session:%d" % index, *fields) for index in range(SESSIONS)]


def large_hash():
    def fields(first):
        return [word for index in range(first, first + 100) for word in (b"e:%d" % index, b"%100d" % index)]

    return [encode("HSET", "h", *fields(first)) for first in range(0, LARGE_HASH, 100)]


def prepare_sidekiq(_client):
    """Each connection pushes one job at a time, with the transaction of Sidekiq's client."""

    def push(number):
        job = '{"class":"InvoiceMailer","queue":"default","args":[%d],"retry":true,"jid":"%024d"}' % (number, number)
        commands = ["MULTI"], ["SADD", "queues", "default"], ["LPUSH", "queue:default", job.ljust(250)], ["EXEC"]
        return [encode(*command) for command in commands]

    steps = [[push(step * CONNECTIONS + index) for index in range(CONNECTIONS)] for step in range(120)]
    return Plan(steps, 120 * CONNECTIONS, lambda client: client.call("LLEN", "queue:default") == 120 * CONNECTIONS)


def has_first_key(client, prefix=b"k:"):
    return client.call("GET", prefix + b"%012d" % random.Random(1).randrange(10**9)) == b"value"


def has_counted_all(client):
    return sum(map(int, client.call("MGET", *(b"c:%03d" % index for index in range(1000))))) == 30_720


def is_filled(*length_command):
    # A few of the 30,720 random elements may be equal.
    return lambda client: client.call(*length_command) > 30_700


def load_script(client, file_name, unused_functions):
    """Loads a script and returns its digest. Like a library's scripts, it defines functions that it never calls."""
    source = "local call = redis.call\n"
    for index in range(unused_functions):
        source += f"local function f{index}(key) return call('EXISTS', key .. '{index}') end\n"
    return client.call("SCRIPT", "LOAD", source + Path(__file__).with_name(file_name).read_text())


def message_pack(value):
    """Encodes None, numbers, strings of up to 255 bytes, and lists and maps of up to 15 items."""
    match value:
        case None:
            return b"\xc0"
        case dict():
            items = (message_pack(key) + message_pack(item) for key, item in value.items())
            return bytes([0x80 + len(value)]) + b"".join(items)
        case list():
            return bytes([0x90 + len(value)]) + b"".join(map(message_pack, value))
        case str():
            return bytes([0xD9, len(value)]) + value.encode()
        case _:
            return b"\xcb" + struct.pack(">d", value)


def prepare_jobs(client):
    """One connection adds and finishes jobs. A job is two scripts, with 31 commands in all."""
    prefix, start_ms = "bull:jobs-12345:", 1_800_000_000_000
    keys = [prefix + name for name in "wait meta id events marker active completed stalled delayed a b c d e".split()]
    add_script = load_script(client, "add_job.lua", unused_functions=25)
    finish_script = load_script(client, "finish_job.lua", unused_functions=36)
    worker_options = {
        "token": "6f1c2a9e-55b7-4d0c-9a34-7be0c1d2e3f4:1",
        "keepJobs": {"count": -1},
        "lockDuration": 600_000,
        "attempts": 0,
        "maxMetricsSize": "",
        "fpof": 0,
        "cpof": 0,
        "idof": 0,
    }

    def add(number):
        job = message_pack([prefix, "job", start_ms + number, None, None, None, None, None])
        return "EVALSHA", add_script, 9, *keys[:9], job, '{"number":%d}' % number, message_pack({"attempts": 0})

    def finish(number):
        arguments = number, start_ms + number, prefix, message_pack(worker_options), number
        return "EVALSHA", finish_script, len(keys), *keys, *arguments

    def step(first):
        return [[encode(*call(number)) for number in range(first, first + JOBS_PER_STEP) for call in (add, finish)]]

    client.call("HSET", prefix + "meta", "events", 1000, "version", "6")
    # Start with 16 waiting and 32 active jobs. There is no job 0, so finishing it only takes the next one.
    for command in [add(0)] * 48 + [finish(0)] * 32:
        client.call(*command)
    steps = [step(first) for first in range(1, JOBS + 1, JOBS_PER_STEP)]
    return Plan(steps, JOBS, lambda client: client.call("ZCARD", prefix + "completed") == JOBS)


WORKLOADS = {
    "SET": Workload(commands(set_key, has_first_key)),
    "GET": Workload(commands(get_key, has_first_key), reads_from="SET", writes=False),
    "SET-alone": Workload(commands(set_key, has_first_key, pipeline=1, steps=120)),
    "GET-alone": Workload(
        commands(get_key, has_first_key, pipeline=1, steps=120), reads_from="SET-alone", writes=False
    ),
    "SET-NX": Workload(commands(take_lock, lambda client: has_first_key(client, b"o:"))),
    "INCR": Workload(commands(count_event, has_counted_all)),
    "LPUSH": Workload(commands(push_element, is_filled("LLEN", "l"))),
    "HSET": Workload(commands(set_field, is_filled("HLEN", "h"))),
    "ZADD": Workload(commands(add_member, is_filled("ZCARD", "z"))),
    "HGETALL": Workload(
        commands(get_session, lambda client: client.call("DBSIZE") == SESSIONS, steps=20, fill=sessions()), writes=False
    ),
    "HSET-large": Workload(
        commands(change_field, lambda client: client.call("HLEN", "h") == LARGE_HASH, steps=30, fill=large_hash())
    ),
    "MULTI": Workload(prepare_sidekiq),
    "job": Workload(prepare_jobs),
    "job-replay": Workload(prepare_jobs, is_replayed=True),
}
