"""Celery's transport loses no task of a backlog beyond 64 MiB, at default settings: backlog.py HOST:PORT,...

A worker takes each task from a list, and keeps it in a hash until it is acknowledged. A task that the hash refuses is lost.
"""

import sys

from kombu import Connection
from redis import RedisCluster

PREFIX = "{backlog}"
TASKS = 150
PADDING = "t" * 500_000

client = RedisCluster.from_url("redis://" + sys.argv[1].split(",")[0])
url = "redis://" + client.get_node_from_key(PREFIX).name
with Connection(url, transport_options={"global_keyprefix": PREFIX}) as connection:
    queue = connection.SimpleQueue("tasks")
    for number in range(TASKS):
        queue.put([number, PADDING])
    taken = [queue.get(timeout=60) for _ in range(TASKS)]
    assert [task.payload[0] for task in taken] == list(range(TASKS))
    assert client.hlen(f"{PREFIX}unacked") == TASKS
    for task in taken:
        task.ack()
    assert not client.exists(f"{PREFIX}unacked")
print(f"celery: all {TASKS} large tasks arrived")
