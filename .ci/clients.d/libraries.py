"""Python libraries as they come from the registry do their main job on a cluster: libraries.py HOST:PORT,HOST:PORT,..."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import Process

from cachelib import RedisClusterCache
from flask import Flask, session
from flask_caching import Cache
from flask_session import Session
from limits import parse
from limits.storage import storage_from_string
from limits.strategies import FixedWindowRateLimiter, MovingWindowRateLimiter
from redis import RedisCluster
from redis.exceptions import LockNotOwnedError

# Nothing here takes longer than a few seconds; a machine that is busy may need far more.
PATIENCE_S = 60
# For what must not end while a check runs.
LONG_S = 3600


def connect(addresses):
    host, port = addresses.split(",")[0].rsplit(":", 1)
    return RedisCluster(host=host, port=int(port))


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


def meet(client, place):
    """Waits until two processes are here, so that they do at the same time what comes next."""
    client.incr(place)
    wait_until(lambda: int(client.get(place)) >= 2)


def start_two(work, *arguments):
    processes = [Process(target=work, args=arguments, daemon=True) for _ in range(2)]
    for process in processes:
        process.start()
    return processes


def run_two(work, *arguments):
    for process in start_two(work, *arguments):
        process.join()
        assert process.exitcode == 0, "a process failed"


def add_under_lock(addresses):
    client = connect(addresses)
    meet(client, "lock:start")
    for _ in range(25):
        with client.lock("lock", timeout=LONG_S, sleep=0.001):
            # Two that do this at the same time lose one of their additions.
            client.set("lock:total", int(client.get("lock:total") or 0) + 1)


def check_lock(addresses):
    run_two(add_under_lock, addresses)
    client = connect(addresses)
    assert client.get("lock:total") == b"50", client.get("lock:total")

    started = time.monotonic()
    expired = client.lock("lock:short", timeout=1)
    assert expired.acquire(blocking=False)
    next_one = client.lock("lock:short", timeout=LONG_S)
    assert next_one.acquire(blocking_timeout=PATIENCE_S)
    # Times are kept in whole milliseconds.
    assert time.monotonic() - started > 0.99, "the lock ended early"
    try:
        expired.release()
        raise AssertionError("a lock was released by one that does not own it")
    except LockNotOwnedError:
        assert next_one.owned()
    next_one.release()
    assert not next_one.locked()


def check_cache(addresses):
    app = Flask("cache")
    cache = Cache(app, config={"CACHE_TYPE": "RedisClusterCache", "CACHE_REDIS_CLUSTER": addresses})
    computed = []

    @cache.memoize(timeout=LONG_S)
    def square(number):
        computed.append(number)
        return number * number

    with app.app_context():
        assert [square(7), square(7)] == [49, 49] and computed == [7], computed
        cache.delete_memoized(square)
        assert square(7) == 49 and computed == [7, 7], computed

        cache.set("short", "value", timeout=1)
        cache.set("kept", {"a": [1, 2]}, timeout=LONG_S)
        wait_until(lambda: cache.get("short") is None)
        assert cache.get("kept") == {"a": [1, 2]}
        assert cache.delete("kept") and cache.get("kept") is None

        # Without the braces, which put them into one slot, get_many refuses them on every cluster.
        many = {f"{{many}}:{number}": number for number in range(20)}
        cache.set_many(many, timeout=LONG_S)
        assert cache.get_many(*many) == list(many.values())
        cache.delete_many(*many)
        assert cache.get_many(*many) == [None] * len(many)


def site(addresses, lifetime_s):
    """A web server that counts the visits of a session."""
    app = Flask("sessions")
    app.config.update(
        SESSION_TYPE="cachelib",
        SESSION_CACHELIB=RedisClusterCache(addresses),
        PERMANENT_SESSION_LIFETIME=lifetime_s,
        SESSION_REFRESH_EACH_REQUEST=False,
    )
    Session(app)

    @app.get("/visit")
    def visit():
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    @app.get("/visits")
    def visits():
        return str(session.get("visits", 0))

    @app.get("/leave")
    def leave():
        session.clear()
        return "bye"

    # Cookies are passed on by hand: a browser would forget them when they end, and what ends here is the server's side.
    return app.test_client(use_cookies=False)


def check_sessions(addresses):
    first, second = site(addresses, LONG_S), site(addresses, LONG_S)
    response = first.get("/visit")
    cookie = {"Cookie": response.headers["Set-Cookie"].split(";")[0]}
    assert first.get("/visit", headers=cookie).text == "2"
    assert second.get("/visit", headers=cookie).text == "3", "another server does not know the session"
    assert second.get("/visits").text == "0", "a session without its cookie"
    second.get("/leave", headers=cookie)
    assert first.get("/visits", headers=cookie).text == "0", "the session did not end"

    short = site(addresses, 1)
    cookie = {"Cookie": short.get("/visit").headers["Set-Cookie"].split(";")[0]}
    wait_until(lambda: short.get("/visits", headers=cookie).text == "0")


def limiters(addresses):
    storage = storage_from_string("redis+cluster://" + addresses)
    return [FixedWindowRateLimiter(storage), MovingWindowRateLimiter(storage)]


def hit_limits(addresses):
    client = connect(addresses)
    for limiter in limiters(addresses):
        name = type(limiter).__name__
        meet(client, f"limits:start:{name}")

        def hit(_):
            if limiter.hit(parse("100 per hour"), name):
                client.incr(f"limits:passed:{name}")

        with ThreadPoolExecutor(2) as threads:
            list(threads.map(hit, range(75)))


def check_limits(addresses):
    run_two(hit_limits, addresses)
    client = connect(addresses)
    for limiter in limiters(addresses):
        name = type(limiter).__name__
        passed = client.get(f"limits:passed:{name}")
        assert passed == b"100", f"{name} let {passed} of 150 through instead of 100"
        short = parse("2 per 2 seconds")
        wait_until(lambda: not limiter.hit(short, name))
        wait_until(lambda: limiter.hit(short, name))


for name, check in {
    "a lock: redis-py": check_lock,
    "a cache: Flask-Caching": check_cache,
    "sessions: Flask-Session with cachelib": check_sessions,
    "a rate limiter: limits": check_limits,
}.items() if __name__ == "__main__" else ():
    started = time.monotonic()
    check(sys.argv[1])
    print(f"{name}: {time.monotonic() - started:.1f} s", flush=True)
