"""Three nodes on loopback with certificates and accounts, in a temporary directory."""

import contextlib
import json
import pathlib
import random
import re
import socket
import subprocess
import sys
import tempfile
import time

# Above the ports of the Rust tests, and below the ephemeral range, where any outgoing connection could take one.
PORTS = range(32_000, 32_400)


def wait_for(what, holds):
    deadline = time.monotonic() + 120
    while not holds():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)


def free_ports(count):
    ports = []
    for port in random.sample(PORTS, len(PORTS)):
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            ports.append(port)
        if len(ports) == count:
            return ports
    raise OSError(f"fewer than {count} ports are free in {PORTS}")


def output_of(command, **options):
    done = subprocess.run(command, capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{command[0]} {command[1]} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


class Cluster:
    """The accounts "app" (write), "viewer" (read) and "ops" (admin) share one password."""

    def __init__(self, program, directory, mode):
        self.program, self.dir, self.mode = pathlib.Path(program).resolve(), pathlib.Path(directory).resolve(), mode
        ports = free_ports(6)
        self.ports, self.peer_ports, self.nodes = ports[:3], ports[3:], []
        self.ca = str(self.dir / "certs/ca.pem")

    def run(self, line):
        return output_of([self.program, *line.split()], cwd=self.dir)

    def prepare(self, groups, preset):
        nodes = "".join(
            f"[[nodes]]\nid = {node}\nclients = '127.0.0.1:{clients}'\npeers = '127.0.0.1:{peers}'\n"
            for node, (clients, peers) in enumerate(zip(self.ports, self.peer_ports), 1)
        )
        for node in 1, 2, 3:
            (self.dir / f"{node}.toml").write_text(
                f"cluster = 7\nnode = {node}\ndirectory = 'data-{node}'\ngroups = {groups}\n{nodes}"
                f"[timing]\npreset = '{preset}'\ndisk_stall_ms = 60000\n"
                f"[security]\ntls = '{self.mode}'\naccounts = 'accounts.toml'\n"
                f"ca = 'certs/ca.pem'\ncertificate = 'certs/node-{node}.pem'\nkey = 'certs/node-{node}.key'\n"
            )
        self.run("cert --config 1.toml")
        self.password = self.run("account add app --rights write").strip()
        (self.dir / "password").write_text(self.password)
        self.run("account add viewer --rights read --password-file password")
        self.run("account add ops --rights admin --password-file password")

    def set_mode(self, mode):
        for config in self.dir.glob("?.toml"):
            config.write_text(config.read_text().replace(f"'{self.mode}'", f"'{mode}'"))
        wait_for(mode, lambda: all(self.security(node)["tls"] == mode for node in range(3)))
        self.mode = mode

    def options(self, user, node=0):
        """For redis-cli and redis-benchmark."""
        tls = [] if self.mode == "off" else ["--tls", "--cacert", self.ca]
        return [*tls, "-p", str(self.ports[node]), "--user", user, "-a", self.password]

    def cli(self, user, line, node=0):
        command = ["redis-cli", "-c", "--no-auth-warning", *self.options(user, node), *line.split()]
        return output_of(command, timeout=60).strip()

    def groups(self, node=0):
        return json.loads(self.cli("ops", "logdrive group list", node))["groups"]

    def security(self, node):
        return json.loads(self.cli("ops", "logdrive status", node))["security"]


@contextlib.contextmanager
def started(program, mode, groups=6, preset="wan"):
    with tempfile.TemporaryDirectory(dir=".") as directory, tempfile.TemporaryFile("a+") as log:
        cluster = Cluster(program, directory, mode)
        cluster.prepare(groups, preset)
        try:
            for node in 1, 2, 3:
                command = [cluster.program, "serve", "--bootstrap", "--config", f"{node}.toml"]
                cluster.nodes.append(subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, stderr=log))
            assert all(node.stdout.readline().startswith(b"ready") for node in cluster.nodes)
            wait_for("leaders", lambda: all(group["leader"] for node in range(3) for group in cluster.groups(node)))
            yield cluster
        except Exception:
            log.seek(0)
            problems = [line for line in log if re.search("warn|error|panicked|×", line, re.IGNORECASE)]
            print("-- the last warnings and errors of the nodes:\n", *problems[-6:], sep="", file=sys.stderr)
            raise
        finally:
            for node in cluster.nodes:
                node.kill()
                node.wait()
