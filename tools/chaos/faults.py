"""The faults: how each begins and ends, and what it needs of the machine.

    kill, kill-follower, kill-all   SIGKILL the leader, a follower or all replicas, then restart
    pause               SIGSTOP the leader, then SIGCONT
    pause-all           SIGSTOP all replicas for twice a lease, then SIGCONT
    starve              let all replicas run for only a twentieth of the time, as if short of CPU
    hung-disk           block fdatasync on all replicas for twice a lease
    slow-disk           make each sync take a second on all replicas, for twice a lease
    slow-leader-disk    slow only the leader's syncs, until it has transferred leadership
    restart             SIGTERM the leader, then restart
    lag                 keep a follower from applying entries, then SIGTERM or SIGKILL the leader
    clock               step all wall clocks a little and the leader's a lot, then kill the leader
    certificates        renew all and revoke the old ones, then renew again and let those expire
    upgrade             upgrade one replica, with the leader last; the rules then rise
    partition-both      cut a minority with the leader off from the other replicas and the clients
    partition-one-way   drop what that minority sends to the other replicas, or receives from them
    partition-peers     cut the leader off from the other replicas, but not from clients
    blocked-api         drop the packets to the leader's API port, which must end no renewed lease
    blocked-follower-api    drop the packets to a follower's API port, which must cause no election
    loss, delay         drop some packets, or delay and reorder all
    disk-full           fill the leader's disk until it exits, start it there, then free the space
    power               shut down all file systems without flushing, then kill, remount and restart

`partition` stands for all three partitions. No call may fail during `certificates`. Faults that are
listed with `upgrade` hit the mixed cluster. `stall` stands for pause-all, starve, hung-disk and
slow-disk, which must end no lease that is being renewed. During slow-disk, a generous rate limit
must admit every call.
"""

import asyncio
import contextlib
import errno
import itertools
import os
import random
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import access_pb2, admin_pb2
from raftalloc.cli.local_cluster import GroupError
from raftalloc.client.client import Client
from raftalloc.errors import RaftallocError
from raftalloc.runtime.system import sync_directory
from tools.chaos import links, power
from tools.chaos.calls import CALL_SECONDS
from tools.chaos.leases import LEASE_SECONDS
from tools.chaos.links import CUT, Impairment
from tools.chaos.plan import (
    BLOCKED_API,
    CERTIFICATES,
    HUNG_DISK,
    LAG,
    SLOW_DISK,
    SLOW_LEADER_DISK,
    UPGRADE,
)
from tools.chaos.power import PowerDisk
from tools.support import releases
from tools.support.certificates import now_s, renew_all

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence

    from tools.chaos.cluster import ChaosCluster
    from tools.chaos.links import Links

CLIENTS: Final = "clients"
"""The host of the workload."""
LOSS: Final = (0.05, 0.3)
DELAY_SECONDS: Final = (0.025, 0.125)
CLOCK_STEP_SECONDS: Final = (600, 3600)
MAJORITY_STEP_SECONDS: Final = 4
"""Cluster time follows this step, and slews back once the clocks are reset."""
CLOCK_CHECK_SECONDS: Final = 1.5
FULL_DISK_SECONDS: Final = 10.0
"""A replica can live on preallocated space for longer. The fault then ends without a failover."""
STALL_SECONDS: Final = 2 * LEASE_SECONDS
STARVED_SECONDS: Final = (0.95, 0.05)
"""The stopped and the running part of each second."""
SLOW_SYNC_SECONDS: Final = 1.0
LAG_SECONDS: Final = 3.0
BLOCKED_MS: Final = (8_000, 12_000)
RENEWAL_STEP_SECONDS: Final = 2
YEAR_SECONDS: Final = 365 * 86_400
EXIT_SECONDS: Final = 60.0
_SNAPSHOT: Final = "/raftalloc.api.v1.Admin/Snapshot"
_FILLER: Final = "filler"


class Injector:
    """Applies one fault at a time.

    Attributes:
        hit: The replicas that the current fault affects. Any other must keep running.
        began: The monotonic time from which the write outage is measured.
    """

    def __init__(
        self, cluster: ChaosCluster, disks: Mapping[str, PowerDisk], links: Links | None, seed: int
    ) -> None:
        """`disks` and `links` are needed only by the faults that say so."""
        self.cluster = cluster
        self.hit: list[str] = []
        self.began = 0.0
        self._disks = disks
        self._links = links
        self._random = random.Random(seed)
        self._packets = 0

    async def kill_leader(self, leader: str) -> None:
        """SIGKILL the leader."""
        self._signal(leader, signal.SIGKILL)

    async def kill_follower(self, leader: str) -> None:
        """SIGKILL the last follower."""
        self._signal(self._followers(leader)[-1], signal.SIGKILL)

    async def kill_all(self, _leader: str) -> None:
        """SIGKILL every replica, and start them again at once."""
        await self._kill_all()
        self.cluster.start()

    async def pause_leader(self, leader: str) -> None:
        """SIGSTOP the leader, which keeps its connections open."""
        self._signal(leader, signal.SIGSTOP)

    async def pause_all(self, _leader: str) -> None:
        """SIGSTOP every replica, as if their machines were paused, and continue them later."""
        await self._stop_all(STALL_SECONDS)

    async def starve_all(self, _leader: str) -> None:
        """Give every replica only short turns on the CPU."""
        stopped, running = STARVED_SECONDS
        for _ in range(round(STALL_SECONDS / (stopped + running))):
            await self._stop_all(stopped)
            await asyncio.sleep(running)

    async def hang_disks(self, _leader: str) -> None:
        """Block every replica's `fdatasync` for a while."""
        self.cluster.hung_disk_file.touch()
        try:
            await asyncio.sleep(STALL_SECONDS)
        finally:
            self.cluster.hung_disk_file.unlink()

    async def slow_disks(self, _leader: str) -> None:
        """Delay every replica's syncs."""
        for name in self.cluster.replica_ids:
            self.cluster.slow_disk_file(name).write_text(str(SLOW_SYNC_SECONDS))

    async def slow_leader_disk(self, leader: str) -> None:
        """Delay the leader's syncs. The gap is measured until another replica serves."""
        self.hit = [leader]
        self.cluster.slow_disk_file(leader).write_text(str(SLOW_SYNC_SECONDS))
        await self.cluster.wait_leader(other_than=leader)

    async def restore_disks(self) -> None:
        """Undo slow syncs."""
        for name in self.cluster.replica_ids:
            self.cluster.slow_disk_file(name).unlink(missing_ok=True)

    async def stop_leader_beside_lag(self, leader: str) -> None:
        """The follower lags until writes have resumed, so another replica must take over."""
        self.cluster.lag_file(self._random.choice(self._followers(leader))).touch()
        await asyncio.sleep(LAG_SECONDS)
        self._signal(leader, self._random.choice((signal.SIGTERM, signal.SIGKILL)))

    async def end_lag(self) -> None:
        """Let the follower catch up, and restart the former leader."""
        for name in self.cluster.replica_ids:
            self.cluster.lag_file(name).unlink(missing_ok=True)
        await self.start_again()

    async def restart_leader(self, leader: str) -> None:
        """SIGTERM the leader, which transfers leadership."""
        self._signal(leader, signal.SIGTERM)

    async def cut_power(self, _leader: str) -> None:
        """Make every disk lose its unsynced writes, then start every replica again.

        The replicas are stopped first, because a sync that races with the shutdown of ext4 may still succeed.
        """
        # Each replica leads a process group with its store and workers.
        groups = [self.cluster.pid(name) for name in self.cluster.running()]
        for group in groups:
            os.killpg(group, signal.SIGSTOP)
        for disk in self._disks.values():
            disk.cut()
        for group in groups:
            os.killpg(group, signal.SIGKILL)
        await self._kill_all()
        for disk in self._disks.values():
            disk.unmount()
            disk.restore()
        self.cluster.start()

    async def partition_both_ways(self, leader: str) -> None:
        """Cut a minority with the leader off from the other replicas and the clients."""
        others = [*self._split(leader), CLIENTS]
        await self._impair(_both_ways(self.hit, others), CUT)

    async def partition_one_way(self, leader: str) -> None:
        """Drop either what that minority sends to the other replicas, or what it receives from them."""
        others = self._split(leader)
        sides = self._random.sample([self.hit, others], 2)
        await self._impair(itertools.product(*sides), CUT)

    async def partition_from_peers(self, leader: str) -> None:
        """Cut the leader off from the other replicas, while clients still reach it."""
        self.hit = [leader]
        await self._impair(_both_ways(self.hit, self._followers(leader)), CUT)

    async def block_leader_api(self, leader: str) -> None:
        """Block the leader's API port, as a firewall would, and leave its Raft port open."""
        await self._block_api(leader)

    async def block_follower_api(self, leader: str) -> None:
        """Block the API port of the last follower."""
        await self._block_api(self._followers(leader)[-1])

    async def lose_packets(self, _leader: str) -> None:
        """Drop a share of the packets on every link."""
        await self._impair(self._all_links(), Impairment(loss=self._random.uniform(*LOSS)))

    async def delay_packets(self, _leader: str) -> None:
        """Delay every packet by a random time, which also reorders them."""
        await self._impair(self._all_links(), Impairment(delay=DELAY_SECONDS))

    async def fill_disk(self, leader: str) -> None:
        """Fill the leader's disk until it stops. The outage is measured from then."""
        self.hit = [leader]
        deadline = time.monotonic() + FULL_DISK_SECONDS
        snapshot = asyncio.create_task(self._snapshot_soon(leader))
        try:
            # Compaction frees space, so keep filling.
            while self.cluster.alive(leader) and time.monotonic() < deadline:
                _fill(self._disks[leader].mount / _FILLER)
                self.began = time.monotonic()
                await asyncio.sleep(0.01)
        finally:
            snapshot.cancel()

    async def step_clocks(self, leader: str) -> None:
        """Step all wall clocks a little, then the leader's alone by far, and replace the leader."""
        for name in self.cluster.replica_ids:
            self.cluster.set_clock(name, MAJORITY_STEP_SECONDS)
        await asyncio.sleep(CLOCK_CHECK_SECONDS)
        sign = self._random.choice((-1, 1))
        self.cluster.set_clock(leader, sign * self._random.randint(*CLOCK_STEP_SECONDS))
        await asyncio.sleep(CLOCK_CHECK_SECONDS)
        self._signal(leader, signal.SIGKILL)

    async def upgrade_one(self, leader: str) -> None:
        """Stop one replica, to restart it with the new software. Once all have that, stop the leader."""
        pending = self.cluster.on_release
        name = min(pending, key=lambda each: (each == leader, each), default=leader)
        pending.discard(name)
        self._signal(name, signal.SIGTERM)

    async def renew_certificates(self, _leader: str) -> None:
        """Renew every certificate twice. Revoke the first set, and let the second expire."""
        cluster, step = self.cluster, RENEWAL_STEP_SECONDS
        directory = Path(cluster.config.tls.directory)
        async with Client(cluster.endpoints, tls=cluster.tls, timeout=CALL_SECONDS) as admin:
            serials = renew_all(directory, expires_s=now_s() + 4 * step)
            await asyncio.sleep(step)
            requests = [access_pb2.RevokeCertificateRequest(serial=each) for each in serials]
            # A slow revocation must not delay the next renewal.
            revocations = asyncio.gather(*map(admin.access.revoke_certificate, requests))
            await asyncio.sleep(step)
            renew_all(directory, expires_s=now_s() + YEAR_SECONDS)
            await asyncio.gather(revocations, asyncio.sleep(2 * step))
        self.began = time.monotonic()

    async def start_again(self) -> None:
        """Undo a kill or a restart."""
        if await self.cluster.wait_exited(*self.hit, seconds=EXIT_SECONDS):
            raise GroupError(f"{self.hit[0]} did not exit within {EXIT_SECONDS:g} s")
        self.cluster.start(*self.hit)

    async def resume(self) -> None:
        """Undo a pause."""
        self.cluster.signal(self.hit[0], signal.SIGCONT)

    async def heal(self) -> None:
        """Undo a network fault."""
        assert self._links is not None
        await asyncio.to_thread(self._links.heal)
        assert self._links.packets > self._packets, "the fault affected no packet"

    async def free_disk(self) -> None:
        """Start the replica on the full disk, as a supervisor would, and again once there is space."""
        (name,) = self.hit
        self.cluster.start(name)
        with contextlib.suppress(GroupError):  # It is expected to exit.
            await self.cluster.wait_responsive(name)
        await self.cluster.kill(name)
        (self._disks[name].mount / _FILLER).unlink()
        self.cluster.start(name)

    async def reset_clocks(self) -> None:
        """Correct every clock, and restart the former leader."""
        for name in self.cluster.replica_ids:
            self.cluster.set_clock(name, 0)
        await self.start_again()

    async def nothing(self) -> None:
        """End a fault that needs no undoing."""

    def _signal(self, name: str, number: signal.Signals) -> None:
        self.hit, self.began = [name], time.monotonic()
        self.cluster.signal(name, number)

    async def _stop_all(self, seconds: float) -> None:
        for name in self.cluster.replica_ids:
            self.cluster.signal(name, signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
        finally:
            for name in self.cluster.replica_ids:
                self.cluster.signal(name, signal.SIGCONT)

    def _followers(self, leader: str) -> list[str]:
        return [name for name in self.cluster.replica_ids if name != leader]

    def _split(self, leader: str) -> list[str]:
        """Hit the largest minority with the leader, and return the majority."""
        followers = self._followers(leader)
        self._random.shuffle(followers)
        companions = len(followers) // 2 - 1
        self.hit = [leader, *followers[:companions]]
        return followers[companions:]

    def _all_links(self) -> Iterable[tuple[str, str]]:
        return itertools.permutations([*self.cluster.replica_ids, CLIENTS], 2)

    async def _block_api(self, name: str) -> None:
        self.hit = [name]
        senders = [*self._followers(name), CLIENTS]
        firewall = Impairment(loss=1.0, port=self.cluster.config.replica(name).grpc.port)
        await self._impair(itertools.product(senders, self.hit), firewall)

    async def _impair(self, pairs: Iterable[tuple[str, str]], impairment: Impairment) -> None:
        assert self._links is not None
        self._packets = self._links.packets
        await asyncio.to_thread(self._links.impair, pairs, impairment)

    async def _snapshot_soon(self, name: str) -> None:
        """Make a replica need space, unless its ordinary writes fail first."""
        await asyncio.sleep(self._random.uniform(0, FULL_DISK_SECONDS / 2))
        with contextlib.suppress(RaftallocError):
            await self.cluster.transport(name).unary(
                _SNAPSHOT, admin_pb2.SnapshotRequest(), admin_pb2.SnapshotResponse, timeout=5.0
            )

    async def _kill_all(self) -> None:
        await asyncio.gather(*map(self.cluster.kill, self.cluster.running()))


def _both_ways(left: Sequence[str], right: Sequence[str]) -> list[tuple[str, str]]:
    return [*itertools.product(left, right), *itertools.product(right, left)]


def _fill(path: Path) -> None:
    """Grow a file until its file system has no free block."""
    with path.open("ab") as file:
        step = 1 << 30
        while step >= 1024:
            try:
                os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, step)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                step //= 32


def _release_missing() -> str:
    return releases.unavailable_reason(releases.LATEST_RELEASE)


@dataclass(frozen=True, slots=True)
class Fault:
    """One kind of fault.

    Attributes:
        begin: Takes the leader's name.
        unavailable_reason: Returns the reason why this machine cannot inject the fault, or an empty string.
        hold_ms: The range of its duration after writes have resumed.
        fails_over: Whether it takes the leader away from a majority that keeps running.
        is_invisible: Whether every call must succeed during it.
        is_stall: Whether it stops all replicas from serving, while they keep running.
        keeps_leases: Whether every renewed lease must outlast it, as it must outlast a stall.
        keeps_leader: Whether it must cause no change of leader.
    """

    begin: Callable[[Injector, str], Awaitable[None]]
    end: Callable[[Injector], Awaitable[None]]
    unavailable_reason: Callable[[], str] = str
    hold_ms: tuple[int, int] = (100, 500)
    fails_over: bool = True
    is_invisible: bool = False
    is_stall: bool = False
    keeps_leases: bool = False
    keeps_leader: bool = False

    @property
    def restarts(self) -> bool:
        """Whether it ends a replica's process."""
        is_undone = self.end in (Injector.heal, Injector.resume, Injector.restore_disks)
        return not (self.is_invisible or self.is_stall or is_undone)

    @property
    def needs_network(self) -> bool:
        """Whether the replicas must run on separate hosts."""
        return self.unavailable_reason is links.unavailable_reason

    @property
    def needs_disks(self) -> bool:
        """Whether each replica needs its own file system."""
        return self.unavailable_reason is power.unavailable_reason


def _network_fault(begin: Callable[[Injector, str], Awaitable[None]], *, cuts: bool) -> Fault:
    return Fault(begin, Injector.heal, links.unavailable_reason, (1000, 3000), fails_over=cuts)


def _stall(begin: Callable[[Injector, str], Awaitable[None]]) -> Fault:
    return Fault(begin, Injector.nothing, fails_over=False, is_stall=True)


FAULTS: Final = {
    "kill": Fault(Injector.kill_leader, Injector.start_again),
    "pause": Fault(Injector.pause_leader, Injector.resume),
    "pause-all": _stall(Injector.pause_all),
    "starve": _stall(Injector.starve_all),
    HUNG_DISK: _stall(Injector.hang_disks),
    SLOW_DISK: Fault(
        Injector.slow_disks,
        Injector.restore_disks,
        hold_ms=(1000 * STALL_SECONDS, 1000 * STALL_SECONDS),
        fails_over=False,
        is_stall=True,
    ),
    SLOW_LEADER_DISK: Fault(Injector.slow_leader_disk, Injector.restore_disks, fails_over=False),
    LAG: Fault(Injector.stop_leader_beside_lag, Injector.end_lag),
    "kill-follower": Fault(Injector.kill_follower, Injector.start_again, fails_over=False),
    "kill-all": Fault(Injector.kill_all, Injector.nothing, fails_over=False),
    "restart": Fault(Injector.restart_leader, Injector.start_again),
    "power": Fault(
        Injector.cut_power, Injector.nothing, power.unavailable_reason, fails_over=False
    ),
    "partition-both": _network_fault(Injector.partition_both_ways, cuts=True),
    "partition-one-way": _network_fault(Injector.partition_one_way, cuts=True),
    "partition-peers": _network_fault(Injector.partition_from_peers, cuts=True),
    BLOCKED_API: Fault(
        Injector.block_leader_api,
        Injector.heal,
        links.unavailable_reason,
        BLOCKED_MS,
        fails_over=False,
        keeps_leases=True,
    ),
    "blocked-follower-api": Fault(
        Injector.block_follower_api,
        Injector.heal,
        links.unavailable_reason,
        BLOCKED_MS,
        fails_over=False,
        keeps_leader=True,
    ),
    "loss": _network_fault(Injector.lose_packets, cuts=False),
    "delay": _network_fault(Injector.delay_packets, cuts=False),
    "disk-full": Fault(Injector.fill_disk, Injector.free_disk, power.unavailable_reason),
    "clock": Fault(Injector.step_clocks, Injector.reset_clocks),
    CERTIFICATES: Fault(
        Injector.renew_certificates,
        Injector.nothing,
        hold_ms=(1000, 2000),
        fails_over=False,
        is_invisible=True,
    ),
    UPGRADE: Fault(Injector.upgrade_one, Injector.start_again, _release_missing, fails_over=False),
}
RESTART_ALL: Final = ("kill-all", "power", UPGRADE)
GROUPS: Final = {
    "partition": [name for name in FAULTS if name.startswith("partition-")],
    "stall": [name for name, fault in FAULTS.items() if fault.is_stall],
    "mixed": [name for name in FAULTS if name != UPGRADE],
}


@contextlib.contextmanager
def own_disks(cluster: ChaosCluster, megabytes: int) -> Iterator[dict[str, PowerDisk]]:
    """Mount a file system on each replica's data directory. Raises NoPowerDisk."""
    disks: dict[str, PowerDisk] = {}
    try:
        for name in cluster.replica_ids:
            data = cluster.data(name)
            disks[name] = PowerDisk(cluster.directory / f"{name}.ext4", data, megabytes=megabytes)
            # The release starts only in an empty directory, and must find it so after a power cut too.
            (data / "lost+found").rmdir()
            sync_directory(str(data))
        yield disks
    finally:
        for disk in disks.values():
            if disk.mount.is_mount():
                disk.unmount()
