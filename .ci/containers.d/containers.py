"""Runs the Compose file and the StatefulSet without a container engine: containers.py BINARY SCRATCH

Commands, variables, users, mounts, names and probes are read from the files in tools/packaging. Each container is a process
with id 1 in a read-only root and a network namespace of its own. It gets a new address at every start, and may not use
io_uring. Run it as root in new mount, network and process namespaces, as .ci/containers does.
"""

import ctypes
import errno
import itertools
import json
import os
import shlex
import shutil
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

import yaml  # type: ignore[import-untyped]

PACKAGING = Path(__file__).resolve().parents[2] / "tools/packaging"
BINARY, SCRATCH = map(Path, sys.argv[1:])
HOSTS = SCRATCH / "hosts"
NETWORK = "10.77.0"
PATIENCE_S = 120
INIT = ["logdrive", "init", "--config", "/etc/logdrive/node.toml"]

# The instructions of the last stage.
IMAGE = dict(
    line.split(" ", 1)
    for line in (PACKAGING / "Containerfile").read_text().rsplit("\nFROM ", 1)[1].splitlines()
    if line[:1].isupper()
)
ADDRESSES = itertools.count(2)
STARTED: list["Container"] = []


def shell(script: str, directory: Path = SCRATCH, variables: dict[str, str] | None = None) -> None:
    environment = {**os.environ, "PATH": f"{BINARY.parent}:{os.environ['PATH']}", **(variables or {})}
    subprocess.run(["sh", "-ec", script], check=True, cwd=directory, env=environment, stdout=subprocess.DEVNULL)


def wait_for(what: str, holds: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE_S
    while not holds():
        assert time.monotonic() < end, f"timed out waiting for {what}"
        time.sleep(0.1)


def refuse_io_uring() -> None:
    """Makes io_uring_setup fail with EPERM, as the engines' default seccomp profiles do."""
    load, jump_if_equal, give, io_uring_setup = 0x20, 0x15, 0x06, 425
    steps = [(load, 0, 0, 0), (jump_if_equal, 0, 1, io_uring_setup), (give, 0, 0, 0x50000 | errno.EPERM), (give, 0, 0, 0x7FFF0000)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    set_seccomp, filter_mode = 22, 2
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    assert ctypes.CDLL(None).prctl(set_seccomp, ctypes.c_ulong(filter_mode), program) == 0


def new_volume(name: str, owner: str) -> Path:
    shell(f"rm -rf {name}; mkdir -m 770 {name}; chown {owner} {name}")
    return SCRATCH / name


@dataclass
class Container:
    """`names` are its host names, and `mounts` has the source of each path and whether it is read-only."""

    names: list[str]
    arguments: list[str]
    variables: dict[str, str]
    user: str
    mounts: dict[str, tuple[Path, bool]]
    address: str = ""
    process: subprocess.Popen[bytes] | None = None

    @property
    def log(self) -> Path:
        return SCRATCH / f"{self.names[0]}.log"

    def command(self, words: list[str]) -> list[str]:
        program = IMAGE["COPY"].split()[-1]
        script = """mkdir -p root; mount -t tmpfs -o mode=755 tmpfs root; cd root
            mkdir usr proc; ln -s usr/bin usr/lib usr/lib64 .; mount -t proc proc proc
            mount --bind -o ro /usr usr; mount -t tmpfs -o mode=755 tmpfs usr/local\n"""
        system = {program: (BINARY, True), "/etc/hosts": (HOSTS, True), "/dev/null": (Path("/dev/null"), False)}
        for path, (source, is_read_only) in {**system, **self.mounts}.items():
            script += f"mkdir -p .{path}\n" if source.is_dir() else f"install -D /dev/null .{path}\n"
            script += f"mount --bind -o {'ro' if is_read_only else 'rw'} {shlex.quote(str(source))} .{path}\n"
        script += f'mount -o remount,bind,ro .; exec chroot --userspec={self.user} . "$@"'
        variables = [f"{name}={value}" for name, value in self.variables.items()]
        isolate = ["ip", "netns", "exec", self.names[0], "unshare", "--mount", "--pid", "--fork", "--kill-child"]
        return [*isolate, "sh", "-ec", script, "sh", "env", "-i", "PATH=/usr/local/bin:/usr/bin", *variables, *words]

    def start(self) -> None:
        number, name = next(ADDRESSES), self.names[0]
        self.address = f"{NETWORK}.{number}"
        shell(f"""ip netns add {name}; ip link add v{number} master hub up type veth peer eth0 netns {name}
            ip -n {name} address add {self.address}/24 dev eth0; ip -n {name} link set eth0 up; ip -n {name} link set lo up""")
        STARTED.extend([] if self in STARTED else [self])
        HOSTS.write_text("".join(f"{each.address} {' '.join(each.names)}\n" for each in STARTED))
        with self.log.open("ab") as log:
            command = self.command(json.loads(IMAGE["ENTRYPOINT"]) + self.arguments)
            self.process = subprocess.Popen(command, cwd=SCRATCH, stdout=log, stderr=log, preexec_fn=refuse_io_uring)

    def signal(self, number: int) -> None:
        assert self.process
        pid = self.process.pid
        os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), number)

    def wait(self) -> None:
        assert self.process and self.process.wait(PATIENCE_S) == 0, f"{self.names[0]} did not stop cleanly"
        shell(f"ip netns delete {self.names[0]}")

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        """As `docker compose exec` and `kubectl exec`."""
        command = self.command(list(words))
        return subprocess.run(command, cwd=SCRATCH, capture_output=True, text=True, timeout=PATIENCE_S, preexec_fn=refuse_io_uring)

    def must_run(self, *words: str) -> None:
        result = self.run(*words)
        assert result.returncode == 0, result

    def get(self, port: int, path: str) -> int | None:
        assert self.process and self.process.poll() is None, f"{self.names[0]} has exited"
        try:
            connection = HTTPConnection(self.address, port, timeout=5)
            connection.request("GET", path)
            return connection.getresponse().status
        except OSError:
            return None


def stop(containers: list[Container]) -> None:
    for container in containers:
        container.signal(signal.SIGTERM)
    for container in containers:
        container.wait()


def compose() -> None:
    directory = PACKAGING / "compose"
    services = yaml.safe_load((directory / "compose.yaml").read_text())["services"]
    nodes = []
    for name, service in services.items():
        mounts = {path: (new_volume(f"{name}.tmp", IMAGE["USER"]), False) for path in service["tmpfs"]}
        for source, path, *options in (volume.split(":") for volume in service["volumes"]):
            if source.startswith("."):
                mounts[path] = (directory / source, "ro" in "".join(options))
            else:
                assert path == IMAGE["VOLUME"], "only that directory belongs to the image's user"
                mounts[path] = (new_volume(source, IMAGE["USER"]), False)
        arguments = service.get("command", json.loads(IMAGE["CMD"]))
        nodes.append(Container([name], arguments, service["environment"], IMAGE["USER"], mounts))
    for node in nodes:
        node.start()
    health = services["node-1"]["healthcheck"]["test"][1:]
    assert nodes[0].run(*health).returncode != 0, "healthy before it was founded"
    for node in nodes:
        node.must_run(*INIT)
    wait_for("a healthy cluster", lambda: nodes[0].run(*health).returncode == 0)
    client = ["redis-cli", "-c", "-h", "node-1", "-p", "7001"]
    wait_for("a write", lambda: nodes[1].run(*client, "set", "greeting", "hello").stdout == "OK\n")
    stop(nodes)
    print("Compose: founded, healthy, written to and stopped")


def documented(marker: str) -> str:
    """The commands of the block in docs/operate/packages.md that has this text, without those for kubectl."""
    blocks = (PACKAGING.parents[1] / "docs/operate/packages.md").read_text().split("```")[1::2]
    [block] = [block for block in blocks if marker in block]
    return "\n".join(line for line in block.splitlines()[1:] if "kubectl" not in line)


def kubernetes() -> None:
    manifests = list(yaml.safe_load_all((PACKAGING / "kubernetes/logdrive.yaml").read_text()))
    specs = {(each["kind"], each["metadata"]["name"]): each["spec"] for each in manifests}
    stateful_set = specs["StatefulSet", "logdrive"]
    service, template = stateful_set["serviceName"], stateful_set["template"]
    # What follows starts all pods at once, and gives each its name before it is ready.
    assert stateful_set["podManagementPolicy"] == "Parallel" and specs["Service", service]["publishNotReadyAddresses"]
    for spec in specs.values():
        assert spec["selector"].get("matchLabels", spec["selector"]) == template["metadata"]["labels"]
    [spec] = template["spec"]["containers"]
    user = "{runAsUser}:{runAsGroup}".format(**template["spec"]["securityContext"])
    ports = {port["name"]: port["containerPort"] for port in spec["ports"]}

    desk, config = new_volume("desk", "0:0"), new_volume("config", user)
    shutil.copy(PACKAGING / "kubernetes/node.toml", desk)
    shell(documented("account add"), desk)
    publish = f"install -m 440 -o 0 -g {user.split(':')[1]} -t {config} node.toml secret/*"
    shell(publish, desk)

    def new_pod(name: str) -> Container:
        fields = {"metadata.name": name, "metadata.namespace": "default"}
        variables = {each["name"]: each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]] for each in spec["env"]}
        # The one variable that the manifest lacks. Replacing a node takes time for each group.
        variables["LOGDRIVE_GROUPS"] = "16"
        mounts = {
            each["mountPath"]: (config if each["name"] == "config" else new_volume(f"{name}.{each['name']}", user), each.get("readOnly", False))
            for each in spec["volumeMounts"]
        }
        return Container([f"{name}.{service}", f"{name}.{service}.default.svc"], spec["args"], variables, user, mounts)

    def probe(pod: Container, kind: str) -> int | None:
        request = spec[f"{kind}Probe"]["httpGet"]
        return pod.get(ports[request["port"]], request["path"])

    def wait_until_ready(pod: Container) -> None:
        wait_for(f"{pod.names[0]} to be ready", lambda: probe(pod, "readiness") == 200)

    def assert_waits(pod: Container) -> None:
        wait_for(f"{pod.names[0]} to be live", lambda: probe(pod, "liveness") == 200)
        assert probe(pod, "readiness") == 503

    def wait_for_reply(pod: Container, reply: str, *command: str) -> None:
        login = ["--tls", "--cacert", "/etc/logdrive/ca.pem", "--user", "app", "--pass", (desk / "app.password").read_text().strip()]
        wait_for(reply, lambda: pod.run("redis-cli", "-c", "-p", "7001", *login, *command).stdout == reply + "\n")

    def wait_until_healthy(pod: Container) -> None:
        wait_for("a healthy cluster", lambda: pod.run("logdrive", "status").returncode == 0)

    pods = [new_pod(f"logdrive-{ordinal}") for ordinal in range(stateful_set["replicas"])]
    for pod in pods:
        pod.start()
    for pod in pods:
        assert_waits(pod)
        pod.must_run(*INIT)
        wait_until_ready(pod)
    wait_until_healthy(pods[0])
    wait_for_reply(pods[0], "OK", "set", "greeting", "hello")

    # All pods restart at new addresses, and the last has lost its volume.
    stop(pods)
    STARTED.remove(pods.pop())
    pods.append(new_pod("logdrive-2"))
    for pod in pods:
        pod.start()
    assert_waits(pods[2])
    wait_until_ready(pods[0])
    wait_for_reply(pods[0], "hello", "get", "greeting")

    shell(documented("id = 4") + "\n" + publish, desk)
    pods[2].must_run(*INIT, "--join")
    pods[0].must_run("logdrive", "node", "replace", "3", "4")
    wait_until_ready(pods[2])
    wait_until_healthy(pods[2])
    pods[0].must_run(*spec["lifecycle"]["preStop"]["exec"]["command"])
    stop(pods[:1])
    assert pods[1].run("logdrive", "node", "can-stop").returncode == 5
    wait_for_reply(pods[2], "hello", "get", "greeting")
    stop(pods[1:])
    for pod in pods:
        assert all(json.loads(line)["level"] for line in pod.log.read_text().splitlines())
    print("StatefulSet: founded with TLS, restarted at new addresses, and a pod without its volume replaced")


def main() -> None:
    os.umask(0o022)
    shell(f"mount -t tmpfs tmpfs /run; ip link add hub up type bridge; ip address add {NETWORK}.1/24 dev hub")
    try:
        compose()
        STARTED.clear()
        kubernetes()
    except BaseException:
        for container in STARTED:
            print(f"-- {container.names[0]}:", *container.log.read_text().splitlines()[-8:], sep="\n", file=sys.stderr)
        raise


main()
