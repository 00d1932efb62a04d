# settings.py, for `rq worker --config settings --worker-ttl 30 --maintenance-interval 30`
SENTINEL = {
    "INSTANCES": [("10.0.0.1", 27379), ("10.0.0.2", 27379), ("10.0.0.3", 27379)],
    "MASTER_NAME": "skink",
    "SOCKET_TIMEOUT": 25,  # Without it, a worker can hang while it exits after an error.
    "SENTINEL_KWARGS": {"socket_timeout": 1},
}
