"""Drive one demo run.

1. Start the cluster, register the fleet and start the agents.
2. Kill the leader with SIGKILL, wait for failover and restart the killed replica.
3. Stop the agents and let their leases expire.
4. Compare digests at one index, then read and check every replica's log.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.cli.commands.demo import collect, fleet, oracle
from raftalloc.cli.commands.demo.agents import Crew
from raftalloc.cli.commands.demo.board import Board
from raftalloc.cli.commands.demo.oracle import Acknowledged
from raftalloc.cli.commands.demo.report import Course, Judgement, Report, report_of
from raftalloc.cli.commands.demo.tally import Tally
from raftalloc.cli.commands.demo.workload import agent_ids
from raftalloc.client.client import Client

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.cli.commands.demo.log import Log
    from raftalloc.cli.local_cluster import LocalGroup

REGISTER_AT_ONCE: Final = 32
PROBE_SECONDS: Final = 0.05
FINISH_SECONDS: Final = 30.0
CATCH_UP_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class Plan:
    """Run parameters. Times are in seconds from the start of the workload."""

    nodes: int
    agents: int
    seconds: float
    seed: int = 1

    @property
    def kill_after(self) -> float:
        """Seconds until the leader is killed."""
        return self.seconds * 0.4

    @property
    def restart_after(self) -> float:
        """Seconds until the killed replica is restarted."""
        return self.seconds * 0.65


@dataclass(slots=True)
class Scene:
    """The progress of a run, shared with the display.

    `started_at` is on the event loop's clock. `steps` holds (elapsed seconds, message) pairs.
    """

    plan: Plan
    group: LocalGroup
    tally: Tally = field(default_factory=Tally)
    told: Acknowledged = field(default_factory=Acknowledged)
    steps: list[tuple[float, str]] = field(default_factory=list)
    registered: int = 0
    began: float = 0.0
    killed: str = ""
    finished: bool = False


async def run(scene: Scene, say: Callable[[str], None]) -> Report:
    """Start the cluster, run the demo and return its report.

    The caller stops the cluster. Errors that prevent a verdict propagate.
    """
    plan, group = scene.plan, scene.group
    say(f"starting {len(group.replica_ids)} replicas")
    group.start()
    await group.wait_answering()
    leader = await group.wait_leader()
    say(f"{leader} is the leader")
    async with Client(group.endpoints, tls=group.tls) as client:
        say(
            f"registering {plan.nodes} nodes, {len(fleet.PROVIDERS)} providers, {len(fleet.QUOTAS)} quotas"
        )
        await _register(client, scene)
        board = Board()
        async with board.following(client):
            course = await _load(scene, Crew(client, board, scene.told, scene.tally), say)
    return await _judge(scene, course, say)


async def _register(client: Client, scene: Scene) -> None:
    for quota in fleet.quotas():
        await client.quotas.set_quota(quota)
    room = asyncio.Semaphore(REGISTER_AT_ONCE)
    requests = fleet.registrations(scene.plan.nodes)

    async def one(row: int) -> None:
        async with room:
            await client.fleet.register_node(requests[row])
            scene.registered += 1

    # Register providers first so that agents never see a fleet without them.
    for row in range(len(fleet.PROVIDERS)):
        await one(row)
    await asyncio.gather(*(one(row) for row in range(len(fleet.PROVIDERS), len(requests))))


async def _load(scene: Scene, crew: Crew, say: Callable[[str], None]) -> Course:
    """Run the agents while killing and restarting the leader."""
    plan, group = scene.plan, scene.group
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    scene.began = began = loop.time()
    say(f"running {plan.agents} agents for {plan.seconds:g} s")
    ids = agent_ids(plan.agents)
    agents = [
        asyncio.create_task(crew.work(agent_id, plan.seed * 1_000_003 + row, ended))
        for row, agent_id in enumerate(ids)
    ]
    try:
        await _until(began + plan.kill_after, agents)
        killed_at, new_leader = await _kill_leader(scene, crew, say)
        await _until(began + plan.restart_after, agents)
        say(f"restarting {scene.killed}")
        group.start(scene.killed)
        await _until(began + plan.seconds, agents)
    finally:
        ended.set()
        load_ended = loop.time()
        say("waiting for agents to finish their last jobs")
        await _finish(agents)
    await group.wait_answering(scene.killed, seconds=CATCH_UP_SECONDS)
    say("waiting for the remaining leases to expire")
    left = await collect.wait_idle(group, await group.wait_leader())
    scene.finished = True
    return Course(
        replicas=len(group.replica_ids),
        nodes=plan.nodes,
        agents=plan.agents,
        began=began,
        ended=load_ended,
        killed_at=killed_at,
        killed=scene.killed,
        new_leader=new_leader,
        left=left,
    )


async def _until(moment: float, agents: list[asyncio.Task[None]]) -> None:
    """Wait until `deadline`, raising immediately if an agent fails."""
    left = moment - asyncio.get_running_loop().time()
    if left <= 0:
        return
    done, _ = await asyncio.wait(agents, timeout=left, return_when=asyncio.FIRST_EXCEPTION)
    for agent in done:
        agent.result()


async def _kill_leader(scene: Scene, crew: Crew, say: Callable[[str], None]) -> tuple[float, str]:
    """Kill the leader and return the time of the kill and the new leader's id."""
    loop = asyncio.get_running_loop()
    scene.killed = await scene.group.wait_leader()
    say(f"sending SIGKILL to the leader {scene.killed}, pid {scene.group.pid(scene.killed)}")
    killed_at = loop.time()
    await scene.group.kill(scene.killed)
    # Send regular probes to measure the outage to within `PROBE_SECONDS`.
    probes: list[asyncio.Task[None]] = []
    while (
        scene.tally.first_answer_after(killed_at) is None
        and len(probes) < FINISH_SECONDS / PROBE_SECONDS
    ):
        probes.append(asyncio.create_task(crew.probe()))
        await asyncio.sleep(PROBE_SECONDS)
    new_leader = await scene.group.wait_leader(other_than=scene.killed)
    await asyncio.gather(*probes)
    gap = scene.tally.first_answer_after(killed_at)
    waited = "" if gap is None else f"; service resumed after {gap * 1000:.0f} ms"
    say(f"{new_leader} is the leader{waited}")
    return killed_at, new_leader


async def _finish(agents: list[asyncio.Task[None]]) -> None:
    """Wait for the agents and cancel stragglers. Lease expiry frees their allocations."""
    _, pending = await asyncio.wait(agents, timeout=FINISH_SECONDS)
    for agent in pending:
        agent.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.gather(*agents)


async def _judge(scene: Scene, course: Course, say: Callable[[str], None]) -> Report:
    say("comparing the replicas' states at one index")
    found = await collect.digests(scene.group)
    say(f"reading the event log of each replica up to index {found.index}")
    logs = await collect.logs(scene.group, found.index)
    events = max(len(log) for log in logs.values())
    say(f"checking {events} events per replica")
    judgement = await asyncio.to_thread(_judgement, scene.told, logs)
    return report_of(course, scene.tally, scene.told.count(), found, judgement, events)


def _judgement(told: Acknowledged, logs: dict[str, Log]) -> Judgement:
    return Judgement(
        lost=oracle.lost(told, logs),
        duplicated=oracle.duplicated(told, logs),
        over_capacity=oracle.over_capacity(logs),
        disagreements=oracle.disagreements(logs),
    )
