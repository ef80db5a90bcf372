"""A client that uses redis-py or kazoo. See tests/interop/client.rs for the commands."""

import sys

library, url, name, ttl = sys.argv[1:]
if library == "redis-py":
    import redis

    lock = redis.Redis.from_url(url).lock(name, timeout=int(ttl), sleep=0.01)
else:
    from kazoo.client import KazooClient

    client = KazooClient(url, timeout=int(ttl))
    client.start()
    lock = client.Lock(name)

print("ready", flush=True)
for command in map(str.strip, sys.stdin):
    if command == "lock":
        if not lock.acquire():
            sys.exit(f"{library} did not acquire {name}")
    else:
        lock.release()
    print(command, flush=True)
