"""Stock clients against a cluster that requires TLS and a login: secured.py path/to/logdrive"""

import os
import socket
import ssl
import subprocess
import sys
import unittest

import redis

from local_cluster import started

raises = unittest.TestCase().assertRaisesRegex

with started(sys.argv[1], "require") as cluster:
    for n in range(6):
        assert cluster.cli("app", f"set key:{n} {n}") == "OK"
    assert cluster.cli("viewer", "-3 acl whoami") == "viewer"
    print("ok redis-cli")

    plain = {"host": "127.0.0.1", "port": cluster.ports[0], "retry": None}
    tls = {**plain, "ssl": True, "ssl_ca_certs": cluster.ca, "ssl_check_hostname": True}
    for protocol in 2, 3:
        login = {**tls, "password": cluster.password, "protocol": protocol}
        app, viewer = (redis.RedisCluster(username=user, **login) for user in ("app", "viewer"))
        for n in range(10):
            value = os.urandom(50_000 * n)
            assert app.set(f"large:{n}", value) and viewer.get(f"large:{n}") == value
        raises(redis.exceptions.NoPermissionError, "write right", viewer.set, "key:1", 0)
        assert "+@read" in redis.Redis(username="ops", **login).acl_getuser("viewer")["categories"]
        raises(redis.AuthenticationError, "invalid", redis.Redis(username="nobody", **login).ping)
        raises(redis.AuthenticationError, "uthenticat", redis.Redis(**tls, protocol=protocol).ping)
        raises(redis.ResponseError, "requires TLS", redis.Redis(**plain, protocol=protocol).ping)
    print("ok redis-py")

    strict = ssl.create_default_context(cafile=cluster.ca)
    strict.verify_flags |= ssl.VERIFY_X509_STRICT
    strict.maximum_version = ssl.TLSVersion.TLSv1_2
    with strict.wrap_socket(socket.create_connection(("127.0.0.1", cluster.ports[0])), server_hostname="localhost") as old:
        old.sendall(b"QUIT\r\n")
        assert old.recv(9) == b"+OK\r\n"
    print("ok TLS 1.2 with strict verification")

    subprocess.run(["node", "secured.mjs", str(cluster.ports[0]), cluster.ca, cluster.password], check=True, timeout=120)

    with started(sys.argv[1], "require") as copy:
        # Only the first login to a node hashes the password, which on a busy machine can outlast the import's timeout.
        for node in range(3):
            assert copy.cli("app", "ping", node) == "PONG"
        os.environ.update(SSL_CERT_FILE=cluster.ca, LOGDRIVE_CA=copy.ca, LOGDRIVE_USER="app", LOGDRIVE_PASSWORD_FILE="password")
        copy.run(f"import rediss://viewer:{cluster.password}@127.0.0.1:{cluster.ports[0]} --addr 127.0.0.1:{copy.ports[0]} --workers 2")
        assert all(copy.cli("viewer", f"get key:{n}") == str(n) for n in range(6))
    print("ok logdrive import")
