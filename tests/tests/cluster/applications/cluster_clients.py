"""Appends numbers to one key per hash tag for ever, with redis-py's cluster client.

Its argument and its output are described in cluster_clients.rs.
"""
import itertools, json, os, sys, threading, time

import redis

site = json.loads(sys.argv[1])
seeds = [redis.cluster.ClusterNode(seed["host"], seed["port"]) for seed in site["seeds"]]
db = redis.RedisCluster(startup_nodes=seeds)


def write(tag):
    key = f"{{{tag}}}:redis-py:{site['run']}"
    for number in itertools.count():
        began = time.time_ns() // 10**6
        try:
            db.append(key, f"{number} ")
            os.write(1, f"{key} {number} {began} {time.time_ns() // 10**6}\n".encode())
        except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
            print(f"{key}: {error!r}", file=sys.stderr)
        time.sleep(0.05)


for tag in site["tags"]:
    threading.Thread(target=write, args=[tag]).start()
