from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel


def connect(sentinels, **security):
    """sentinels: [("10.0.0.1", 27379), ...]
    security: username="app", password="...", ssl=True, ssl_ca_certs="ca.pem"
    """
    common = dict(security, socket_connect_timeout=1, retry=Retry(NoBackoff(), 0))  # Never resend.
    sentinel = Sentinel(sentinels, sentinel_kwargs=dict(common, socket_timeout=1))
    return sentinel.master_for("skink", socket_timeout=11, **common)
