"""Puts a round-trip delay between the validators of a benchmark, inside a network namespace of its own.

Validator n listens on 10.9.0.n, and its peers dial 10.9.1.n. That network is routed into a TUN device. A process reads each
packet from it, waits, and writes it back with the two networks swapped, which keeps all checksums. Clients and Kafka stay on
loopback. `tc netem` would do the same, but many kernels lack it, and the virtual switch of the split-network tests has no large packets.
"""

import fcntl
import os
import re
import select
import struct
import sys
import time
from collections import deque
from contextlib import ExitStack
from pathlib import Path

from support import Process, run

DEVICE = "slow"
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
# Large packets keep the relay's share of the cores small.
MTU = 65_000
# The offsets of the third byte of an IPv4 packet's source and destination.
SOURCE_NETWORK, DESTINATION_NETWORK = 14, 18
INSIDE = "CYBERMESH_SLOW_NETWORK"


def enter_namespace() -> None:
    """Runs this program again in a new network namespace, unless it already is in one."""
    if os.environ.pop(INSIDE, None):
        run(["ip", "link", "set", "lo", "up"])
        return
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    command = ["unshare", "--net", *as_root, sys.executable, *sys.argv]
    os.execvpe("unshare", command, os.environ | {INSIDE: "1"})


def start(stack: ExitStack, logs: Path, round_trip_ms: float, validators: int) -> None:
    """Creates the device and its addresses. The stack ends the relay, and the device with it."""
    relay = Process(logs / "slow-network.log", [sys.executable, __file__, round_trip_ms / 2000])
    stack.enter_context(relay).until("the device exists", lambda: DEVICE in run(["ip", "link"]))
    run(["ip", "link", "set", DEVICE, "up", "mtu", MTU, "txqueuelen", 10_000])
    for number in range(1, validators + 1):
        run(["ip", "address", "add", f"10.9.0.{number}/32", "dev", DEVICE])
    run(["ip", "route", "add", "10.9.1.0/24", "dev", DEVICE])


def move_validators(home: Path, names: list[str]) -> None:
    """Changes the settings of the nodes that `cluster init` has written, so that their links cross the device."""
    for number, name in enumerate(names, 1):
        (file,) = (home / name).glob("*.toml")
        own = rf'listen = "10.9.0.{number}:\1"\nadvertise = "10.9.1.{number}:\1"'
        text = re.sub(r'(?m)^listen = "127\.0\.0\.1:(\d+)"', own, file.read_text(), count=1)
        text, peers = re.subn(r'(node-(\d+)" = ")127\.0\.0\.1', r"\g<1>10.9.1.\2", text)
        assert peers >= len(names) - 1, f"{file} does not list the peers"
        file.write_text(text)


def relay(delay_s: float) -> None:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    delayed = deque()
    while True:
        wait_s = max(delayed[0][0] - time.monotonic(), 0) if delayed else None
        if select.select([device], [], [], wait_s)[0]:
            packet = bytearray(os.read(device, MTU))
            if packet[0] >> 4 == 4:
                packet[SOURCE_NETWORK], packet[DESTINATION_NETWORK] = 1, 0
                delayed.append((time.monotonic() + delay_s, packet))
        while delayed and delayed[0][0] <= time.monotonic():
            os.write(device, delayed.popleft()[1])


if __name__ == "__main__":
    relay(float(sys.argv[1]))
