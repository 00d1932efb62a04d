"""Appends numbers to a key for ever, and prints each one that was acknowledged.

Arguments: `guide` or `defaults`; the key; a JSON object with `sentinels` and perhaps `username`, `password` and `ca`.
"""
import itertools, json, sys, time

import redis
from connect import connect

settings, key, site = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
sentinels = [(sentinel["host"], sentinel["port"]) for sentinel in site.pop("sentinels")]
if "ca" in site:
    site.update(ssl=True, ssl_ca_certs=site.pop("ca"))
db = connect(sentinels, **site) if settings == "guide" else redis.Sentinel(sentinels).master_for("skink")
for number in itertools.count():
    try:
        db.append(key, f"{number} ")
        print(number, flush=True)
    except redis.RedisError as error:
        print(f"{key}: {error!r}", file=sys.stderr)
    time.sleep(0.02)
