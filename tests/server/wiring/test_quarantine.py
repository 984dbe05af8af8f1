"""An entry that cannot be applied stops every replica, until an operator skips it on a majority."""

import asyncio
import functools
import json
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli.main import app
from raftalloc.core import machine
from raftalloc.core.model.commands import Allocate
from raftalloc.errors import OutcomeUnknown, RaftallocError
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.runtime.system import SystemClock
from raftalloc.server.embedded import LocalTransport
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.replica import open_replica
from raftalloc.service.fsm.failures import EntryFailed
from tests.server.support.calls import allocate_request, call_rpc, register
from tests.server.support.cluster import cluster_config
from tools.support.waiting import until

if TYPE_CHECKING:
    from typer.testing import Result

    from raftalloc.config import Config
    from raftalloc.core.model.commands import Command
    from raftalloc.server.wiring.replica import RunningReplica

POISON = "poison"


@pytest.fixture
def bug(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make one command crash the state machine after it has modified the state."""
    decide = machine.decide

    def crash(state: Any, command: Command, origin: Any) -> Any:
        if isinstance(command, Allocate) and command.agent_id == POISON:
            state.token += 1
            raise ZeroDivisionError("a bug")
        return decide(state, command, origin)

    monkeypatch.setattr(machine, "decide", crash)


class Cluster:
    """In-process replicas with persistent directories. `fatal` holds the error that stopped each."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.fatal: dict[str, BaseException] = {}
        self.running: dict[str, RunningReplica] = {}
        self._clock = SystemClock()
        self._ports = system_ports(clock=self._clock, net=LocalNetwork(self._clock))

    def directory(self, replica_id: str) -> str:
        return self.config.data_directory(replica_id)

    async def start(self, *replica_ids: str) -> None:
        for name in replica_ids:
            self.fatal.pop(name, None)
            self.running[name] = await open_replica(
                self.config,
                name,
                ports=self._ports,
                directory=self.directory(name),
                on_fatal=functools.partial(self._failed, name),
            )

    async def submit_poison(self, crashes: int) -> None:
        """Start three replicas, and submit an entry that crashes at least `crashes` of them."""
        await self.start("n0", "n1", "n2")
        leader = await self.leader()
        await register(leader)
        with pytest.raises((OutcomeUnknown, RaftallocError)):
            await allocate(leader, POISON)
        await until(lambda: len(self.fatal) >= crashes)

    async def stop(self) -> None:
        for replica in self.running.values():
            replica.end_streams()
            await replica.close()
        self.running.clear()

    def _failed(self, name: str, error: BaseException) -> None:
        self.fatal[name] = error

    async def restart_crashed(self) -> None:
        """Restart the crashed replicas, as a supervisor would."""
        for name in list(self.fatal):
            await self.running.pop(name).close()
            await self.start(name)

    async def leader(self) -> LocalTransport:
        def leading() -> list[RunningReplica]:
            return [each for each in self.running.values() if each.sample().is_leader]

        await until(lambda: bool(leading()))
        return LocalTransport(leading()[0].dispatcher)

    def digests(self) -> set[tuple[int, str, str]]:
        return {each._engine.digests() for each in self.running.values()}


def skip(*arguments: str) -> Result:
    return CliRunner().invoke(app, ["log", "skip", *arguments])


async def allocate(leader: LocalTransport, agent_id: str) -> Any:
    request = allocate_request(agent_id=agent_id, resources={"cpu": 10})
    return await call_rpc(leader, "Allocator/Allocate", request)


@pytest.mark.slow
def test_cluster_resumes_once_a_majority_skips_the_entry(run, tmp_path, free_ports, bug):
    cluster = Cluster(cluster_config(tmp_path, free_ports(9)))
    names = ["n0", "n1", "n2"]

    async def scenario():
        async with AsyncExitStack() as stack:
            stack.push_async_callback(cluster.stop)
            await cluster.start(*names)
            leader = await cluster.leader()
            await register(leader)
            await allocate(leader, "before")
            with pytest.raises((OutcomeUnknown, RaftallocError)):
                await allocate(leader, POISON)
            # The next leader crashes on the same entry, which leaves no quorum.
            await until(lambda: len(cluster.fatal) >= 2)
            crashed = sorted(cluster.fatal)
            assert all(isinstance(error, EntryFailed) for error in cluster.fatal.values())
            (index,) = {cluster.fatal[name].index for name in crashed}

            live = skip(cluster.directory("n0"), str(index), "--reason", "bug 17")
            assert live.exit_code != 0
            assert "in use by pid" in live.output
            await cluster.stop()

            invalid = skip(cluster.directory(crashed[0]), str(index - 1), "--reason", "bug 17")
            assert invalid.exit_code != 0
            assert f"it stopped at {index}" in " ".join(invalid.output.split())
            for name in crashed[:2]:
                done = skip(cluster.directory(name), str(index), "--reason", f"bug 17 on {name}")
                assert done.exit_code == 0, done.output
                assert "Allocate*1" in done.output
            again = skip(cluster.directory(crashed[0]), str(index), "--reason", "bug 17")
            assert "already skipped" in again.output

            await cluster.start(*names)
            leader = await cluster.leader()
            await allocate(leader, "after")
            # The third replica may reach the entry before it learns of the skip, and then needs a restart.
            await until(lambda: len(cluster.digests()) == 1 or bool(cluster.fatal))
            await cluster.restart_crashed()
            await until(lambda: len(cluster.digests()) == 1)
            assert cluster.fatal == {}

            snapshot = await call_rpc(leader, "Admin/Snapshot", admin_pb2.SnapshotRequest())
            assert snapshot.index >= index
            before = cluster.digests()
            await cluster.stop()
            await cluster.start(*names)
            leader = await cluster.leader()
            await allocate(leader, "after a restart")
            await until(lambda: len(cluster.digests()) == 1)
            assert next(iter(cluster.digests()))[0] > next(iter(before))[0]
            assert cluster.fatal == {}
        for name in names:
            dumped = CliRunner().invoke(app, ["log", "dump", cluster.directory(name)])
            assert f"entry {index} skipped at" in dumped.stdout
            assert "bug 17 on n" in dumped.stdout

    run(scenario(), timeout=110)


@pytest.mark.slow
def test_skip_on_a_minority_has_no_effect(run, tmp_path, free_ports, bug):
    cluster = Cluster(cluster_config(tmp_path, free_ports(9)))

    async def scenario():
        async with AsyncExitStack() as stack:
            stack.push_async_callback(cluster.stop)
            await cluster.submit_poison(crashes=2)
            one, other = sorted(cluster.fatal)[:2]
            index = cluster.fatal[one].index
            await cluster.stop()
            assert skip(cluster.directory(one), str(index), "--reason", "x").exit_code == 0
            await cluster.start(one, other)
            await until(lambda: cluster.fatal.keys() == {other})
            alone = cluster.running[one]
            assert alone.unhealthy_reason() == ""
            await until(lambda: "waiting for a majority" in alone.not_ready_reason())
            assert alone._engine.index < index, "one replica skipped the entry without a majority"
            mark = json.loads(await asyncio.to_thread(_read, cluster.directory(other)))
            assert mark["index"] == index

    run(scenario(), timeout=60)


@pytest.mark.slow
def test_entry_that_peers_applied_cannot_be_skipped(run, tmp_path, free_ports, monkeypatch):
    """An operator mistakes one replica's local fault for an entry that crashes them all."""
    decide, crashed = machine.decide, list[str]()

    def crash_once(state: Any, command: Command, origin: Any) -> Any:
        if isinstance(command, Allocate) and command.agent_id == POISON and not crashed:
            crashed.append(POISON)
            raise MemoryError
        return decide(state, command, origin)

    monkeypatch.setattr(machine, "decide", crash_once)
    cluster = Cluster(cluster_config(tmp_path, free_ports(9)))

    async def scenario():
        async with AsyncExitStack() as stack:
            stack.push_async_callback(cluster.stop)
            await cluster.submit_poison(crashes=1)
            ((name, error),) = cluster.fatal.items()
            await cluster.running.pop(name).close()
            await allocate(await cluster.leader(), "after")

            index = error.index
            assert skip(cluster.directory(name), str(index), "--reason", "x").exit_code == 0
            await cluster.start(name)
            for number in range(100):
                await allocate(await cluster.leader(), f"later {number}")
                if name in cluster.fatal:
                    break
                await asyncio.sleep(0.1)
            message = str(cluster.fatal[name])
            assert f"entry {index} is marked as skipped" in message
            assert "raftalloc replica replace" in message
            assert cluster.running[name]._engine.index < index
            assert cluster.fatal.keys() == {name}

    run(scenario(), timeout=60)


def _read(directory: str) -> str:
    with open(f"{directory}/stopped.json") as file:
        return file.read()
