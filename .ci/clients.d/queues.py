"""A job queue works on a cluster, and loses no job when its leader dies: queues.py LIBRARY HOST:PORT,... TAG PROCESS

The process leads the slot of the tag, and is not the first node. This program prints "enqueueing" when the process may be killed.

Workers are stopped until a new leader has taken jobs too. Otherwise a job could be lost with the reply to its pop, which
no server can prevent.
"""

import itertools
import multiprocessing
import os
import signal
import sys
import time
from contextlib import contextmanager

from redis import RedisCluster

PATIENCE_S = 60
JOBS = 40

library, addresses, tag, victim = sys.argv[1:]
prefix = f"{{{tag}}}{library}"


def retry(request):
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return request()
        except Exception:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def connect():
    return RedisCluster.from_url("redis://" + addresses.split(",")[0])


def square(client, number):
    client.sadd(f"{prefix}:done", number)
    return number * number


def celery():
    """Celery has no cluster client. Its keys share a tag, and it connects to their leader."""
    from celery import Celery

    client = connect()
    url = "redis://" + client.get_node_from_key(prefix).name
    app = Celery(broker=url, backend=url)
    app.conf.broker_transport_options = app.conf.result_backend_transport_options = {"global_keyprefix": prefix}
    # Fail at once. `check` then looks for the new leader.
    app.conf.task_publish_retry = False
    app.conf.result_backend_transport_options["retry_policy"] = {"max_retries": 0}

    @app.task(name="square", shared=False)
    def task(number):
        return square(client, number)

    def enqueue(number):
        result = task.delay(number)
        return lambda: result.get(timeout=PATIENCE_S)

    def work():
        app.worker_main(["--quiet", "worker", "--pool=solo", "--without-mingle", f"--hostname={os.getpid()}"])

    def check_more():
        # Remote control goes by publish and subscribe.
        wait_until(lambda: len(app.control.ping(limit=2)) == 2)

    return enqueue, work, check_more


def huey():
    from huey import Huey
    from huey.storage import RedisStorage

    class ClusterStorage(RedisStorage):
        """Huey's own storage, with a cluster client."""

        class redis_client(RedisCluster):
            def __init__(self, connection_pool):
                server = connection_pool.connection_kwargs
                super().__init__(host=server["host"], port=server["port"])

            # Huey reads and deletes a result in one transaction, which is not a cluster client's default.
            def pipeline(self):
                return super().pipeline(transaction=True)

        # Huey would drop the braces.
        def clean_name(self, name):
            return name

    client = connect()
    leader = client.get_node_from_key(prefix)
    app = Huey(prefix, storage_class=ClusterStorage, host=leader.host, port=leader.port)
    assert app.storage.blocking
    task = app.task(name="square")(lambda number: square(client, number))

    def enqueue(number):
        result = task(number)
        return lambda: result.get(blocking=True, timeout=PATIENCE_S)

    def check_more():
        assert task.schedule((-3,), delay=0.5).get(blocking=True, timeout=PATIENCE_S) == 9

    return enqueue, lambda: app.create_consumer(workers=1, periodic=False).run(), check_more


def dramatiq():
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    client = connect()
    # Each command looks for the jobs of dead workers.
    broker = RedisBroker(client=client, namespace=prefix, heartbeat_timeout=3_000, maintenance_chance=1_000_000)
    backend = RedisBackend(client=client, namespace=prefix)
    broker.add_middleware(Results(backend=backend))
    actor = dramatiq.actor(lambda number: square(client, number), actor_name="square", broker=broker, store_results=True)

    def result_of(message):
        return message.get_result(backend=backend, block=True, timeout=PATIENCE_S * 1_000)

    def enqueue(number):
        message = actor.send(number)
        return lambda: result_of(message)

    def work():
        dramatiq.Worker(broker, worker_threads=2, worker_timeout=100).start()
        time.sleep(3_600)

    def check_more():
        assert result_of(actor.send_with_options(args=(-3,), delay=500)) == 9

    return enqueue, work, check_more


start = {"celery": celery, "huey": huey, "dramatiq": dramatiq}[library]


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


@contextmanager
def two_workers():
    workers = [multiprocessing.Process(target=lambda: start()[1](), daemon=True) for _ in range(2)]
    for worker in workers:
        worker.start()
    try:
        yield
    finally:
        for worker in workers:
            worker.kill()
            worker.join()


def is_running():
    try:
        os.kill(int(victim), 0)
        return True
    except ProcessLookupError:
        return False


def check():
    with two_workers():
        enqueue, _, check_more = start()
        results = [enqueue(number) for number in range(JOBS)]
        assert [result() for result in results] == [number * number for number in range(JOBS)]
        check_more()
        del results

    acknowledged, numbers = set(), itertools.count(JOBS)

    def add():
        nonlocal enqueue
        number = next(numbers)
        try:
            enqueue(number)
        except Exception:
            enqueue = start()[0]
            raise
        acknowledged.add(number)

    add()
    print("enqueueing", flush=True)
    while is_running():
        retry(add)
        # Ever slower, so that a late kill leaves no large backlog.
        time.sleep(len(acknowledged) / 2_000)
    for _ in range(JOBS):
        retry(add)

    client = connect()
    with two_workers():
        wait_until(lambda: acknowledged <= set(map(int, client.smembers(f"{prefix}:done"))))
    print(f"{library}: all {len(acknowledged)} acknowledged jobs ran", flush=True)


# So that the workers are stopped too.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
check()
# Celery would try to unsubscribe from the dead node.
os._exit(0)
