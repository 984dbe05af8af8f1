"""Measure etcd's failover with the same load and probes, as a baseline.

`default` uses etcd's own settings, and `tuned` uses raftalloc's heartbeat and election times.
The few protobuf messages are encoded by hand, to avoid generating etcd's API.
"""

import asyncio
import contextlib
import os
import shutil
import signal
from random import Random
from typing import TYPE_CHECKING, Any, Final

import grpc

from raftalloc.cli.commands.demo.workload import HOLD_MS as WORK_MS
from raftalloc.cli.replicas.ports import HOST, free_ports
from raftalloc.errors import Unavailable
from tools.chaos.probe import until_written
from tools.chaos.report import Round
from tools.chaos.report import figures as figures_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from tools.chaos.plan import Plan
    from tools.chaos.report import Report

PROGRAM: Final = "etcd"
SETTINGS: Final = {
    "default": (),
    "tuned": ("--heartbeat-interval=50", "--election-timeout=300"),
}
"""etcd draws its timeout between the value and twice that: 300 matches raftalloc's 300 to 600."""
ATTEMPT_SECONDS: Final = 2.0
CALL_SECONDS: Final = 30.0
START_SECONDS: Final = 30.0
_POLL_SECONDS: Final = 0.05
_PUT: Final = "/etcdserverpb.KV/Put"
_STATUS: Final = "/etcdserverpb.Maintenance/Status"


def on_path() -> bool:
    """Return whether etcd is installed."""
    return shutil.which(PROGRAM) is not None


def figures(rounds: list[Round]) -> dict[str, Any]:
    """Return the summary statistics and each round's gap."""
    return {
        **figures_of(rounds),
        "failovers_ms": [each.gap_ms for each in rounds if each.gap_ms is not None],
    }


async def measure_baseline(
    plan: Plan, directory: Path, report: Report, say: Callable[[str], None]
) -> None:
    """Measure each of `SETTINGS`. After a failure, report the completed rounds and the reason."""
    for name in SETTINGS:
        rounds: list[Round] = []
        try:
            await run(name, plan, directory / f"etcd-{name}", rounds, say)
        except Unavailable as error:
            say(str(error))
            report.etcd[name] = {**figures(rounds), "stopped": str(error)}
        else:
            report.etcd[name] = figures(rounds)


async def run(
    name: str, plan: Plan, directory: Path, rounds: list[Round], say: Callable[[str], None]
) -> None:
    """Repeat the plan's leader kills with one of `SETTINGS`, appending to `rounds`.

    Raises Unavailable if the members do not recover.
    """
    kills = sum(plan.faults[each % len(plan.faults)] == "kill" for each in range(plan.rounds))
    say(f"etcd, {name}: starting three members")
    members = Members(directory, SETTINGS[name])
    rng = Random(plan.seed)
    work: list[asyncio.Task[None]] = []
    try:
        await members.start(*range(3))
        await members.wait_leader()
        work = [asyncio.create_task(members.work(row)) for row in range(plan.agents)]
        for number in range(kills):
            await asyncio.sleep(rng.randint(300, 900) / 1000)
            rounds.append(await _kill_leader(members, rng.randint(100, 500) / 1000))
            say(f"{number + 1}/{kills} etcd, {name}: writes resumed after {rounds[-1].gap_ms} ms")
    finally:
        for each in work:
            each.cancel()
        await members.stop()


async def _kill_leader(members: Members, hold: float) -> Round:
    loop = asyncio.get_running_loop()
    leader = await members.wait_leader()
    since = loop.time()
    members.kill(leader)
    survivors = [row for row in range(3) if row != leader]

    async def write(number: int) -> bool:
        """Write through one member. Raises AioRpcError."""
        return await members.put(f"probe/{since}/{number}", survivors[number % 2])

    gap = await until_written(write, since)
    await asyncio.sleep(hold)
    await members.start(leader)
    await members.wait_caught_up()
    return Round("kill", f"m{leader}", None if gap is None else round(gap * 1000, 1))


class Members:
    """Three etcd processes, with a channel to each."""

    def __init__(self, directory: Path, options: tuple[str, ...]) -> None:
        """Reserve ports without starting any process."""
        directory.mkdir(parents=True)
        self._directory = directory
        self._options = options
        ports = free_ports(6)
        self._clients, self._peers = ports[:3], ports[3:]
        self._processes: dict[int, asyncio.subprocess.Process] = {}
        self._channels = [
            grpc.aio.insecure_channel(
                f"{HOST}:{port}",
                options=(("grpc.max_reconnect_backoff_ms", 1000), ("grpc.enable_http_proxy", 0)),
            )
            for port in self._clients
        ]

    async def start(self, *rows: int) -> None:
        """Start or restart the given members."""
        peers = ",".join(f"m{row}=http://{HOST}:{port}" for row, port in enumerate(self._peers))
        for row in rows:
            client, peer = (f"http://{HOST}:{ports[row]}" for ports in (self._clients, self._peers))
            log = os.open(self._directory / f"m{row}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            try:
                self._processes[row] = await asyncio.create_subprocess_exec(
                    PROGRAM,
                    f"--name=m{row}",
                    f"--data-dir={self._directory / f'm{row}'}",
                    f"--listen-client-urls={client}",
                    f"--advertise-client-urls={client}",
                    f"--listen-peer-urls={peer}",
                    f"--initial-advertise-peer-urls={peer}",
                    f"--initial-cluster={peers}",
                    "--initial-cluster-state=new",
                    *self._options,
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            finally:
                os.close(log)

    def kill(self, row: int) -> None:
        self._processes[row].send_signal(signal.SIGKILL)

    async def stop(self) -> None:
        """Kill the members and close the channels."""
        for process in self._processes.values():
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        for channel in self._channels:
            await channel.close()

    async def work(self, row: int) -> None:
        """Write at the pace of a demo agent until cancelled."""
        rng, member, number = Random(row), row % 3, 0
        while True:
            number += 1
            # Fail over to the next member.
            while not await self.put(f"agent/{row}/{number}", member, ATTEMPT_SECONDS):
                member = (member + 1) % 3
                await asyncio.sleep(_POLL_SECONDS / 2)
            await asyncio.sleep(rng.randint(*WORK_MS) / 2000)

    async def put(self, key: str, row: int, seconds: float = CALL_SECONDS) -> bool:
        """Write through one member, and return whether it was acknowledged."""
        try:
            await self.write(key.encode(), b"x" * 100, row, seconds)
        except grpc.aio.AioRpcError:
            return False
        return True

    async def write(
        self, key: bytes, value: bytes, row: int, seconds: float = CALL_SECONDS
    ) -> None:
        """Returns when it is acknowledged. Raises AioRpcError."""
        await self._call(row, _PUT, put_request(key, value), seconds)

    def pids(self) -> list[int]:
        """Return the process IDs in member order."""
        return [self._processes[row].pid for row in sorted(self._processes)]

    def port(self, row: int) -> int:
        """Return a member's client port."""
        return self._clients[row]

    async def wait_leader(self) -> int:
        """Wait for a leader and return its position."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + START_SECONDS
        while loop.time() < deadline:
            for row, status in (await self._statuses()).items():
                if status.get(4) and status[4] == fields(status[1]).get(2):
                    return row
            await asyncio.sleep(_POLL_SECONDS)
        raise Unavailable(f"etcd has no leader after {START_SECONDS:g} s; see {self._directory}")

    async def wait_caught_up(self) -> None:
        """Wait until all members have reached the highest index seen at the start."""
        loop = asyncio.get_running_loop()
        deadline, target_index = loop.time() + START_SECONDS, 0
        while loop.time() < deadline:
            found = await self._statuses()
            target_index = target_index or max((status[5] for status in found.values()), default=0)
            if len(found) == 3 and all(
                status.get(5, 0) >= target_index for status in found.values()
            ):
                return
            await asyncio.sleep(_POLL_SECONDS)
        raise Unavailable(
            f"etcd has not recovered after {START_SECONDS:g} s; see {self._directory}"
        )

    async def _statuses(self) -> dict[int, dict[int, Any]]:
        """Return each responding member's status fields: 1 is the header, 4 the leader, 5 the index."""
        found = {}
        for row in range(3):
            with contextlib.suppress(grpc.aio.AioRpcError):
                found[row] = fields(await self._call(row, _STATUS, b"", 1.0))
        return found

    async def _call(self, row: int, method: str, request: bytes, seconds: float) -> bytes:
        call: Any = self._channels[row].unary_unary(method)
        response: bytes = await call(request, timeout=seconds)
        return response


def put_request(key: bytes, value: bytes) -> bytes:
    """Encode an etcdserverpb.PutRequest."""
    return b"".join(
        bytes([number << 3 | 2]) + varint(len(content)) + content
        for number, content in ((1, key), (2, value))
    )


def varint(number: int) -> bytes:
    """Encode a protobuf varint."""
    found = bytearray()
    while number > 0x7F:
        found.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*found, number])


def fields(message: bytes) -> dict[int, Any]:
    """Map each field number to its last value, an integer or bytes."""
    return dict(each_field(message))


def each_field(message: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the number and value of each field."""
    at = 0

    def number() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = message[at]
            at += 1
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    while at < len(message):
        tag = number()
        value: Any = number()
        if tag & 7 == 2:
            at, value = at + value, message[at : at + value]
        yield tag >> 3, value
