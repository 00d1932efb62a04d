def update(db, key, change):
    """Replaces a value with change(value), where a missing key is None. Returns the new value."""
    while True:
        old = db.get(key)
        new = change(old)
        condition = {"nx": True} if old is None else {"ifeq": old}
        if db.set(key, new, **condition):
            return new
