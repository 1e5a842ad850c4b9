#!/usr/bin/env python3
"""Joins network namespaces through links with a delay, without the kernel's netem. It needs root, and runs until it is stopped.

The Nth namespace gets the address 10.71.0.N. A round trip between neighbours in the list takes 100 ms, and 200 ms between others.
While the working directory has a file `cut-NAME`, all packets to and from that namespace vanish.
"""

import argparse
import contextlib
import fcntl
import heapq
import itertools
import os
import select
import signal
import struct
import subprocess
import sys
import time

TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x1001
NETWORK = bytes([10, 71, 0])
NEIGHBOUR_DELAY_S = 0.05


def ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True)


def attach(name: str, number: int, cleanup: contextlib.ExitStack) -> int:
    """Creates a namespace, and returns the far end of its only link."""
    ip("netns", "add", name)
    cleanup.callback(ip, "netns", "delete", name)
    link, device = os.open("/dev/net/tun", os.O_RDWR), f"ocean{number}"
    fcntl.ioctl(link, TUNSETIFF, struct.pack("16sH", device.encode(), TUN_WITHOUT_HEADER))
    ip("link", "set", device, "netns", name)
    ip("-n", name, "address", "add", f"10.71.0.{number}/24", "dev", device)
    ip("-n", name, "link", "set", device, "mtu", "9000", "up")
    ip("-n", name, "link", "set", "lo", "up")
    return link


def relay(names: list[str], links: list[int]) -> None:
    at_sea: list[tuple[float, int, int, bytes]] = []
    order = itertools.count()
    while True:
        wait = max(0.0, at_sea[0][0] - time.monotonic()) if at_sea else None
        for link in select.select(links, [], [], wait)[0]:
            packet, source = os.read(link, 65536), links.index(link)
            if packet[0] >> 4 != 4 or packet[16:19] != NETWORK or not 1 <= packet[19] <= len(links):
                continue
            target = packet[19] - 1
            if not any(os.path.exists(f"cut-{names[end]}") for end in (source, target)):
                arrival = time.monotonic() + NEIGHBOUR_DELAY_S * min(abs(source - target), 2)
                heapq.heappush(at_sea, (arrival, next(order), links[target], packet))
        while at_sea and at_sea[0][0] <= time.monotonic():
            os.write(*heapq.heappop(at_sea)[2:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="+", metavar="NAME")
    names = parser.parse_args().names
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        with contextlib.ExitStack() as cleanup:
            links = [attach(name, number, cleanup) for number, name in enumerate(names, 1)]
            print("ready", flush=True)
            relay(names, links)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"oceans.py: {error}. It needs root, iproute2, /dev/net/tun, and names that no namespace has.")


if __name__ == "__main__":
    main()
