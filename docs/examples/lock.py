import secrets


class Lock:
    def __init__(self, db, name, ttl_ms):
        self.db, self.name, self.ttl_ms = db, name, ttl_ms
        self.owner = secrets.token_hex(16)

    def acquire(self):
        """Returns a fencing token, or None if the lock is taken."""
        transaction = self.db.pipeline(transaction=True)
        transaction.set(self.name, self.owner, nx=True, px=self.ttl_ms)
        transaction.incr(f"{self.name}:token")
        acquired, token = transaction.execute()
        return token if acquired else None

    def extend(self):
        """Restarts the lock's time to live. Returns False if the lock was lost."""
        return bool(self.db.set(self.name, self.owner, ifeq=self.owner, px=self.ttl_ms))

    def release(self):
        """Returns False if the lock was lost."""
        return bool(self.db.delex(self.name, ifeq=self.owner))
