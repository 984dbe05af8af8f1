"""Wrong wall clocks expire no lease or session, in a running cluster or after a cold start."""

from typing import TYPE_CHECKING

import pytest

from raftalloc.core.model.commands import CommandEnvelope, OpenSession, Origin
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.runtime.system import SystemClock
from tests.marks import slow_after_first
from tests.service.support.cluster import CLOCK, Cluster
from tests.service.support.fakes import cpu_request, node

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.service.leader.proposer import ProposalResult
    from tests.conftest import Run

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


class OffsetClock(SystemClock):
    """A system clock with an adjustable wall-clock offset."""

    offset_ms = 0

    def wall_ms(self) -> int:
        return super().wall_ms() + self.offset_ms


def offset_clocks(path: Path) -> tuple[Cluster, dict[str, OffsetClock]]:
    cluster = Cluster(path, 3)
    clocks = {replica_id: OffsetClock() for replica_id in cluster.ids}
    cluster.clocks.update(clocks)
    return cluster, clocks


async def session_of(cluster: Cluster) -> int:
    opened = await cluster.submit(CommandEnvelope(OpenSession(), Origin(key=f"{1:032x}")))
    return opened.outcomes[0].subject


async def allocate(cluster: Cluster, session: int) -> ProposalResult:
    origin = Origin(session=session, sequence=1)
    return await cluster.submit(
        CommandEnvelope(cpu_request("a", cpu=1, lease_ttl_ms=20_000), origin)
    )


@pytest.mark.parametrize("jump_ms", [HOUR_MS, -HOUR_MS])
def test_a_wall_clock_that_jumps_by_an_hour_changes_nothing(tmp_path: Path, run: Run, jump_ms: int):
    async def scenario() -> None:
        cluster, clocks = offset_clocks(tmp_path)
        await cluster.start()
        await cluster.submit(CommandEnvelope(node()))
        session = await session_of(cluster)
        before = await allocate(cluster, session)
        started = CLOCK.monotonic()
        clocks[(await cluster.leader()).replica_id].offset_ms += jump_ms
        for _ in range(2):
            leader = await cluster.leader()
            await cluster.submit(CommandEnvelope(cpu_request("b", cpu=1)))
            await leader.raft.transfer_leadership("")
        after = await allocate(cluster, session)
        passed_ms = (CLOCK.monotonic() - started) * 1000
        assert after.outcomes[0].replayed, "the session must not have expired"
        assert after.granted[0], "the allocation must still be live"
        assert 0 <= after.at_ms - before.at_ms <= passed_ms + 1_000, (
            "cluster time must follow elapsed time"
        )
        await cluster.digests()
        await cluster.stop()

    run(scenario())


@pytest.mark.parametrize("jump_ms", slow_after_first([HOUR_MS, -HOUR_MS]))
def test_cold_start_with_wrong_clocks_keeps_leases_and_sessions(
    tmp_path: Path, run: Run, jump_ms: int
):
    async def scenario() -> None:
        cluster, clocks = offset_clocks(tmp_path)
        await cluster.start()
        await cluster.submit(CommandEnvelope(node()))
        session = await session_of(cluster)
        before = await allocate(cluster, session)
        assert before.outcomes[0].status == GRANTED
        await cluster.stop()
        for clock in clocks.values():
            clock.offset_ms += jump_ms
        await cluster.start()
        after = await allocate(cluster, session)
        assert after.outcomes[0].replayed
        (allocation,) = after.granted[0]
        left_ms = allocation.expires_ms - after.at_ms
        assert left_ms > 15_000, "the 20 s lease must be extended by the outage"
        assert after.at_ms >= before.at_ms, "cluster time must not go backwards"
        fresh = await cluster.submit(
            CommandEnvelope(cpu_request("c", cpu=1), Origin(session=session, sequence=2)),
        )
        assert fresh.outcomes[0].status in (GRANTED, DONE)
        await cluster.digests()
        await cluster.stop()

    run(scenario())
