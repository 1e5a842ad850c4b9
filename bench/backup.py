#!/usr/bin/env python3
"""Measures backup and restore on three local nodes. Needs a release build and a quiet machine; data goes to the current directory."""

import argparse
import json
import os
import pathlib
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

sys.dont_write_bytecode = True
from local_cluster import output_of, wait_for  # noqa: E402

VALUE_BYTES = 4096
BATCH_KEYS = 256
MIB = 1 << 20


def fill(port: int, mib: int) -> None:
    """Writes values that do not compress."""
    links = {}
    for first in range(0, mib * MIB // VALUE_BYTES, BATCH_KEYS):
        waiting = {port: [b"key:%d" % key for key in range(first, first + BATCH_KEYS)]}
        while waiting:
            to, keys = waiting.popitem()
            if to not in links:
                links[to] = socket.create_connection(("127.0.0.1", to)).makefile("rwb")
            for key in keys:
                command = b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n%s\r\n"
                links[to].write(command % (len(key), key, VALUE_BYTES, os.urandom(VALUE_BYTES)))
            links[to].flush()
            for key in keys:
                reply = links[to].readline()
                assert reply.startswith((b"+OK", b"-MOVED", b"-TRYAGAIN", b"-CLUSTERDOWN")), reply
                if reply != b"+OK\r\n":
                    waiting.setdefault(int(reply.split(b":")[-1]) if reply.startswith(b"-MOVED") else to, []).append(key)


def disk_speed(path: pathlib.Path, mib: int) -> float:
    """MiB/s of writing one file and syncing it."""
    block, began = os.urandom(MIB), time.monotonic()
    with open(path, "wb", buffering=0) as file:
        for _ in range(mib):
            file.write(block)
        os.fsync(file.fileno())
    speed = mib / (time.monotonic() - began)
    os.remove(path)
    return speed


def measure(args: argparse.Namespace, work: pathlib.Path) -> float:
    program, address = args.programs / "logdrive", f"127.0.0.1:{args.port}"

    def backup(name: str, *options: str) -> Any:
        return json.loads(output_of([program, "backup", args.to / name, "--addr", address, "--json", *options]))

    def latency(meanwhile: Callable[[], None]) -> float:
        """The p99 in ms of writes at a fixed rate, while `meanwhile` is called again and again."""
        options = f"run --on {address} --rate {args.rate} --seconds {args.seconds} --warmup 1 --no-probe --json load.json"
        command = [args.programs / "logdrive-bench", *options.split()]
        with subprocess.Popen(command, cwd=work, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as load:
            while load.poll() is None:
                meanwhile()
        assert load.returncode == 0, f"`logdrive-bench {options}` exited with {load.returncode}"
        return float(json.loads((work / "load.json").read_text())["latency_us"]["p99"]) / 1000

    def copy_all() -> None:
        pauses.append(backup("loaded", *(["--rate", args.copy_rate] if args.copy_rate else []))["longest_pause_ms"])
        shutil.rmtree(args.to / "loaded")

    wait_for("leaders", lambda: subprocess.run([program, "status", "--addr", address], capture_output=True).returncode == 0)
    fill(args.port, args.mib)
    disk = disk_speed(work / "probe", args.mib)
    print(f"{args.groups} groups, {args.mib} MiB in {args.store}; the disk writes {disk:.0f} MiB/s")
    logs = backup("logs", "--rate", "0")
    shutil.rmtree(args.to / "logs")
    speed = logs["bytes"] / MIB / logs["seconds"]
    print(f"backup without a rate limit, right after the writes: {speed:.0f} MiB/s ({speed / disk:.0%})")
    output_of([program, "group", "snapshot", "all", "--addr", address, "--timeout-ms", "300000"])
    full = backup("backup", "--rate", "0")
    speed = full["bytes"] / MIB / full["seconds"]
    print(f"backup without a rate limit, after snapshots: {speed:.0f} MiB/s ({speed / disk:.0%}); pause {full['longest_pause_ms']:.1f} ms")
    again = backup("backup")
    print(f"second backup: {again['bytes_copied']} bytes in {again['seconds']:.1f} s; pause {again['longest_pause_ms']:.1f} ms")
    pauses: list[float] = []
    # The first round may still meet the snapshots that the fill has caused.
    before, copying, after = (latency(meanwhile) for meanwhile in (lambda: time.sleep(0.1), copy_all, lambda: time.sleep(0.1)))
    usual = min(before, after)
    print(f"p99 at {args.rate} writes/s: {usual:.2f} ms, and {copying:.2f} ms during backups ({copying / usual:.1f} times)")
    print(f"longest pause in {len(pauses)} backups under that load: {max(pauses):.1f} ms")
    return disk


def restore(args: argparse.Namespace, work: pathlib.Path, disk: float) -> None:
    (work / "new.toml").write_text(
        f"cluster = 2\nnode = 1\ndirectory = 'new'\ngroups = {args.groups}\n[store]\nengine = '{args.store}'\n"
        f"[[nodes]]\nid = 1\nclients = '127.0.0.1:{args.port}'\npeers = '127.0.0.1:{args.port + 1}'\n"
    )
    program, began = args.programs / "logdrive", time.monotonic()
    mib = json.loads(output_of([program, "restore", args.to / "backup", "--config", "new.toml", "--json"], cwd=work))["bytes"] / MIB
    speed = mib / (time.monotonic() - began)
    with subprocess.Popen([program, "serve", "--config", "new.toml"], cwd=work, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as node:
        try:
            status = [program, "status", "--addr", f"127.0.0.1:{args.port}"]
            wait_for("the restored node", lambda: subprocess.run(status, capture_output=True).returncode == 0)
            total = time.monotonic() - began
        finally:
            node.kill()
    print(f"restore of one node: {speed:.0f} MiB/s ({speed / disk:.0%}); all groups have a leader after {total:.1f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("programs", type=lambda path: pathlib.Path(path).resolve(), help="the directory with logdrive and logdrive-bench")
    parser.add_argument("--groups", type=int, default=1024, help="groups of the cluster")
    parser.add_argument("--mib", type=int, default=1024, help="size of the data")
    parser.add_argument("--store", choices=["memory", "disk"], default="memory", help="where the nodes keep their keys")
    parser.add_argument("--rate", default="2k", help="writes per second while the latency is measured")
    parser.add_argument("--copy-rate", help="rate limit of the backups meanwhile, instead of the default")
    parser.add_argument("--seconds", type=int, default=15, help="length of each measurement of the latency")
    parser.add_argument("--to", default=".", help="where the backups go")
    parser.add_argument("--port", type=int, default=7401, help="first client port")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=".") as directory, tempfile.TemporaryDirectory(dir=args.to) as backups:
        work, args.to = pathlib.Path(directory).resolve(), pathlib.Path(backups).resolve()
        options = f"dev --dir old --groups {args.groups} --store {args.store} --port {args.port} --disk-stall-ms 60000"
        with subprocess.Popen([args.programs / "logdrive", *options.split()], cwd=work, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as dev:
            try:
                disk = measure(args, work)
            finally:
                dev.terminate()
        restore(args, work, disk)


if __name__ == "__main__":
    main()
