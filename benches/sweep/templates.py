"""The rows and data sets of the sweep, and the templates of their requests.

In a template, `;` separates commands, and `|` waits for the replies so far. Its fields are:

    {k}  a random number below the size, the same throughout a request      {i}  the number of the request
    {r}  such a number, but another one each time                           {m}  a counter that rises with each use
    {n}  the size: 100,000 or 1,000,000                                     {c}  the number of the client
    {v100}  100 random hexadecimal digits                                   {d}  `k` modulo the keys of the data set

Arithmetic may follow, from left to right, as in {k%100+1}. The word @name stands for a script's source, and @dump:key
for Valkey's DUMP of that key.
"""

import functools
import itertools
import operator
import random
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from scripts import SCRIPTS

POOL = random.Random(1).randbytes(4 << 20).hex()
OPERATORS = {"%": operator.mod, "+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.floordiv}


@dataclass(frozen=True)
class Data:
    """A data set: templates, each with its number of requests for a size. `keys` is the range of {d}."""

    steps: tuple[tuple[str, Callable[[int], int]], ...] = ()
    keys: Callable[[int], int] = lambda n: n
    tls: bool = False


@dataclass(frozen=True)
class Row:
    """A load: `clients` connections, each with `depth` requests at a time, send up to `count` requests."""

    name: str
    request: str
    count: int = 24_000
    clients: int = 16
    depth: int = 8
    greeting: str = ""  # What each client sends first.
    listeners: int = 0  # Further connections, which send `listen` and read whatever comes.
    listen: str = ""
    repeat: bool = False  # A listener sends `listen` again after each reply.
    reconnect: bool = False  # Each request has a connection of its own.
    follow: bool = False  # The request is repeated with the cursor of its reply in place of 0, until that is 0.
    linger: float = 0.0  # Seconds that the measurement goes on after the last reply.
    until_empty: bool = False  # The measurement goes on until all keys have expired.


def encode(words: Sequence[bytes]) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%s\r\n" % (len(word), word) for word in words])


@functools.cache
def parse_field(name: str) -> tuple[str, list[tuple[Callable[[int, int], int], int]]]:
    return name[0], [(OPERATORS[sign], int(number)) for sign, number in re.findall(r"([-%+*/])(\d+)", name)]


class Fields:
    """Expands templates, with the same random numbers in every run."""

    def __init__(self, size: int, keys: int, dump: Callable[[str], bytes] = lambda _: b"") -> None:
        self.size, self.keys, self.dump = size, keys, functools.cache(dump)
        self.random, self.counter = random.Random(size).random, itertools.count()
        self.values: dict[str, int] = {}

    def __getitem__(self, name: str) -> int | str:
        letter, steps = parse_field(name)
        if letter == "v":
            length = int(name[1:])
            start = int(self.random() * (len(POOL) - length))
            return POOL[start : start + length]
        if letter == "r":
            value = int(self.random() * self.size)
        else:
            value = next(self.counter) if letter == "m" else self.values[letter]
        for function, number in steps:
            value = function(value, number)
        return value

    def word(self, word: bytes) -> bytes:
        if word.startswith(b"@dump:"):
            return self.dump(word[6:].decode())
        return SCRIPTS[word[1:].decode()].encode() if word.startswith(b"@") else word

    def expand(self, template: str, number: int = 0, client: int = 0) -> list[bytes]:
        """Returns the bytes of each round trip of one request."""
        key = int(self.random() * self.size)
        self.values = {"k": key, "d": key % self.keys, "i": number, "c": client, "n": self.size}
        trips = [
            [words.split() for words in trip.split(b";")] for trip in template.format_map(self).encode().split(b"|")
        ]
        if "@" in template:
            trips = [[[self.word(word) for word in words] for words in trip] for trip in trips]
        return [b"".join([encode(words) for words in trip if words]) for trip in trips]
