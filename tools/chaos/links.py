"""Packet loss and delay between hosts, without netem or a firewall, which not every kernel has.

Each host gets a TUN device. An impaired direction is routed through it to a relay thread, which drops each packet or
delivers it late. Other traffic stays in the kernel. TCP sees real loss, reordering and half-open connections.
"""

import fcntl
import heapq
import itertools
import os
import random
import select
import socket
import struct
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tools.support import namespaces

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tools.support.namespaces import Network

_TUN: Final = Path("/dev/net/tun")
_TUNSETIFF: Final = 0x400454CA
_TUN_WITHOUT_HEADER: Final = 0x1001
_IDLE_SECONDS: Final = 0.2


@dataclass(frozen=True, slots=True)
class Impairment:
    """The probability that a packet is lost, and the range of its delay in seconds.

    If `port` is set, only the packets to that TCP port are impaired.
    """

    loss: float = 0.0
    delay: tuple[float, float] = (0.0, 0.0)
    port: int | None = None


CUT: Final = Impairment(loss=1.0)


def unavailable_reason() -> str:
    """Return the reason why links cannot be impaired on this machine, or an empty string."""
    return namespaces.unavailable_reason() or (
        "" if _TUN.exists() else f"network faults need {_TUN}"
    )


class Links:
    """The directed links between the hosts of a network. `packets` counts those that were impaired."""

    def __init__(self, network: Network, seed: int) -> None:
        """Start the relay with every link healthy."""
        self.network = network
        self.packets = 0
        self._random = random.Random(seed)
        self._impaired: dict[tuple[str, str], Impairment] = {}
        self._devices: dict[str, int] = {}
        self._names = {socket.inet_aton(host.address): name for name, host in network.hosts.items()}
        for name, host in network.hosts.items():
            self._devices[name] = host.call(_open_device)
            host.ip("link set relay up")
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._relay, daemon=True)
        self._thread.start()

    def impair(self, pairs: Iterable[tuple[str, str]], impairment: Impairment) -> None:
        """Impair the packets of each (sender, receiver)."""
        added = dict.fromkeys(pairs, impairment)
        self._impaired |= added
        self._route("replace", added)

    def heal(self) -> None:
        """Restore every link. Packets that are being delayed still arrive."""
        self._route("delete", self._impaired)
        self._impaired = {}

    def close(self) -> None:
        """Stop the relay."""
        self._closed.set()
        self._thread.join()
        for device in self._devices.values():
            os.close(device)

    def _route(self, action: str, pairs: Iterable[tuple[str, str]]) -> None:
        for sender, group in itertools.groupby(sorted(pairs), key=lambda pair: pair[0]):
            host, receivers = self.network[sender], [self.network[name] for _, name in group]
            host.ip(
                *(
                    f"route {action} {each.address} dev relay src {host.address}"
                    for each in receivers
                )
            )

    def _relay(self) -> None:
        senders = {device: name for name, device in self._devices.items()}
        delayed: list[tuple[float, str, bytes]] = []
        while not self._closed.is_set():
            wait = max(0.0, delayed[0][0] - time.monotonic()) if delayed else _IDLE_SECONDS
            for device in select.select(list(senders), [], [], wait)[0]:
                packet = os.read(device, 1 << 16)
                receiver = self._names.get(packet[16:20]) if packet[0] >> 4 == 4 else None
                if receiver is None:
                    continue
                impairment = self._impaired.get((senders[device], receiver), Impairment())
                if impairment.port not in (None, _destination_port(packet)):
                    os.write(self._devices[receiver], packet)
                    continue
                self.packets += 1
                if self._random.random() >= impairment.loss:
                    due = time.monotonic() + self._random.uniform(*impairment.delay)
                    heapq.heappush(delayed, (due, receiver, packet))
            while delayed and delayed[0][0] <= time.monotonic():
                _, receiver, packet = heapq.heappop(delayed)
                os.write(self._devices[receiver], packet)


def _destination_port(packet: bytes) -> int:
    header_bytes = 4 * (packet[0] & 0xF)
    return int.from_bytes(packet[header_bytes + 2 : header_bytes + 4])


def _open_device() -> int:
    device = os.open(_TUN, os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH", b"relay", _TUN_WITHOUT_HEADER))
    # With only one direction impaired, packets arrive on another interface than replies leave by.
    for interface in ("all", "eth0", "relay"):
        Path(f"/proc/sys/net/ipv4/conf/{interface}/rp_filter").write_text("0")
    return device
