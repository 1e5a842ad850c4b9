"""INCR with retries while a node dies, with redis-py: counters.py HOST:PORT,HOST:PORT,... PROCESS

Says "counting" when every counter has begun, and goes on until the process is gone and all counters have moved on.
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from redis import RedisCluster
from redis.backoff import NoBackoff
from redis.exceptions import RedisClusterException, RedisError
from redis.retry import Retry

PATIENCE_S = 60
ROUNDS_AFTER = 10

host, port = sys.argv[1].split(",")[0].rsplit(":", 1)
node = int(sys.argv[2])
# The client must not repeat what failed by itself: the attempts are counted here.
client = RedisCluster(host=host, port=int(port), retry=Retry(NoBackoff(), 0))


def is_running():
    try:
        os.kill(node, 0)
        return True
    except ProcessLookupError:
        return False


def retry(request):
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return request()
        except (RedisError, RedisClusterException):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


class Counter:
    def __init__(self, number):
        self.key = f"redis-py:{number}"
        self.attempted = self.acknowledged = 0

    def add(self):
        """Adds one, with as many attempts as that takes."""
        retry(self.attempt)
        self.acknowledged += 1

    def attempt(self):
        self.attempted += 1
        client.incr(self.key)

    def add_until_node_is_gone(self):
        while is_running():
            self.add()
        for _ in range(ROUNDS_AFTER):
            self.add()


# Enough that each node leads some.
counters = [Counter(number) for number in range(20)]
with ThreadPoolExecutor(len(counters)) as threads:
    list(threads.map(Counter.add, counters))
    print("counting", flush=True)
    list(threads.map(Counter.add_until_node_is_gone, counters))

for counter in counters:
    value = int(retry(lambda: client.get(counter.key)))
    assert counter.acknowledged <= value <= counter.attempted, f"{vars(counter)}, but its value is {value}"
attempted, acknowledged = (sum(getattr(c, name) for c in counters) for name in ("attempted", "acknowledged"))
print(f"redis-py: {attempted} attempted, {acknowledged} acknowledged")
