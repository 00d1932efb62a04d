"""Connects with each Sentinel option of redis-py. `sentinel_options.rs` describes the argument."""
import json, sys

from redis.sentinel import Sentinel

site = json.loads(sys.argv[1])
sentinels = [(sentinel["host"], sentinel["port"]) for sentinel in site["sentinels"]]
security = dict(password=site["password"])
if files := site["certificates"]:
    security.update(ssl=True, ssl_ca_certs=files["ca"], ssl_certfile=files["own"], ssl_keyfile=files["own"])

for protocol in (2, 3):
    common = dict(protocol=protocol, db=3, client_name="web", health_check_interval=30)
    for sentinel_kwargs in (None, common, dict(common, **security), dict(common, password="of the former sentinels")):
        sentinel = Sentinel(sentinels, len(sentinels) - 1, sentinel_kwargs, **common, **security)
        master, replica = sentinel.master_for("skink"), sentinel.slave_for("skink", check_connection=True)
        assert master.incr("python") == int(replica.get("python"))
        assert master.client_info()["laddr"] == site["master"]
        assert replica.client_info()["laddr"] in (site["followers"] or [site["master"]])
