# Makes twemproxy shard keys over the clusters in haproxy.cfg. See docs/guide/sharding.md.

skink:
  listen: 127.0.0.1:7400
  redis: true
  # The password of every cluster. Clients log in to twemproxy with it too.
  redis_auth: "PASSWORD"
  # In milliseconds. Under overload, Skink can take this long to fail a write.
  timeout: 11000
  # Ejecting a shard would send its keys to another one, and those writes would vanish on its return.
  auto_eject_hosts: false
  # More connections would reorder a client's pipelined commands.
  server_connections: 1
  # These three settings, and the weights and names below, decide where a key is. Never change them once there is data.
  hash: murmur
  hash_tag: "{}"
  distribution: ketama
  servers:
    - 127.0.0.1:7401:1 shard-a
    - 127.0.0.1:7402:1 shard-b
