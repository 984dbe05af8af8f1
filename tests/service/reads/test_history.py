"""Lookups of live, pending and ended allocations."""

from typing import TYPE_CHECKING

from raftalloc.core.model.commands import Cancel, Release, Renew, Resize
from raftalloc.core.model.quotas.calendars import format_utc
from raftalloc.core.model.records import Allocation, PendingRequestView
from raftalloc.core.model.rejections import describe, suggest_remedy
from raftalloc.service.reads.history import FinishedRequest, HistoryQueries
from tests.service.support.fakes import Replica, cpu_request, node
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from tests.conftest import Run


async def open_history() -> tuple[Replica, HistoryQueries]:
    replica = await Replica().open()
    await replica.submit(node(cpu=4))
    return replica, HistoryQueries(engine=replica.engine, store=replica.store)


async def granted(
    replica: Replica, agent_id: str, *, workflow_id: str = "w1", duration_ms: int = 0
) -> Allocation:
    result = await replica.submit(
        cpu_request(agent_id, workflow_id=workflow_id, duration_ms=duration_ms)
    )
    return result.granted[0][0]


async def release(replica: Replica, allocation: Allocation) -> None:
    command = Release(allocation.allocation_id, allocation.token, allocation.agent_id)
    await replica.submit(command)


def test_id_is_found_when_live_pending_or_ended(run: Run):
    async def scenario() -> None:
        replica, queries = await open_history()
        live = await granted(replica, "live")
        ended = await granted(replica, "over")
        await replica.clock.advance(2.0, step=1.0)
        await release(replica, ended)
        waiting = await replica.submit(cpu_request("late", cpu=4, wait_ms=60_000))
        withdrawn = await replica.submit(cpu_request("never", cpu=4, wait_ms=60_000))
        await replica.submit(Cancel(withdrawn.outcomes[0].subject, "never"))
        assert isinstance(await queries.find(live.allocation_id), Allocation)
        assert isinstance(await queries.find(waiting.outcomes[0].subject), PendingRequestView)
        past = await queries.find(ended.allocation_id)
        assert isinstance(past, FinishedRequest)
        assert past.granted is not None
        assert (past.granted.agent_id, past.reason) == ("over", "RELEASED")
        assert past.ended_ms - past.granted_ms == 2_000
        gone = await queries.find(withdrawn.outcomes[0].subject)
        assert isinstance(gone, FinishedRequest)
        assert gone.queued is not None
        assert gone.reason == "CANCELLED"
        for unknown in (999, 0, -1):
            assert await queries.find(unknown) is None
        await replica.close()

    run(scenario())


def test_pruned_id_is_not_reported_as_never_issued(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica = await Replica(store).open()
        queries = HistoryQueries(engine=replica.engine, store=store)
        await replica.submit(node(cpu=4))
        ended = await granted(replica, "over")
        await release(replica, ended)
        later = await granted(replica, "later")
        assert (
            await queries.reject_unknown_id("id", 1)
        ).numbers == ()  # This ID is a session, and no event has been pruned.
        await replica.engine.wait_stored(later.index)
        await store.prune(later.index)
        assert await queries.find(ended.allocation_id) is None
        gone = await queries.reject_unknown_id("id", ended.allocation_id)
        assert gone.numbers == (("lowest_index", later.index), ("kept_from_ms", later.granted_ms))
        assert f"history before {format_utc(later.granted_ms)}" in describe(gone)
        assert f"`raftalloc audit log --name {ended.allocation_id}`" in suggest_remedy(gone)
        assert (await queries.reject_unknown_id("id", 999)).numbers == ()
        last = await granted(replica, "last")
        await replica.engine.wait_stored(last.index)
        await store.prune(last.index)
        live = describe(await queries.reject_unknown_id("id", later.allocation_id))
        assert f"is live, but its grant at index {later.index} cannot be explained" in live
        await replica.close()

    run(scenario())


async def resize(replica: Replica, allocation: Allocation, cpu: int) -> None:
    holder = (allocation.allocation_id, allocation.token, allocation.agent_id)
    await replica.submit(Resize(*holder, (("cpu", cpu * 1000),)))


def test_ended_allocation_shows_its_final_values(run: Run):
    async def scenario() -> None:
        replica, queries = await open_history()
        allocation = await granted(replica, "a", duration_ms=60_000)
        holder = (allocation.allocation_id, allocation.token, allocation.agent_id)
        for cpu in (3, 2):
            await resize(replica, allocation, cpu)
            await replica.submit(Renew(*holder, extension_ms=30_000))
        await release(replica, allocation)
        past = await queries.find(allocation.allocation_id)
        assert isinstance(past, FinishedRequest)
        assert past.granted is not None
        assert past.granted.demand == (("cpu", 2000),)
        assert past.granted.suppliers == allocation.suppliers
        assert past.granted.ends_ms == allocation.ends_ms + 60_000
        await replica.close()

    run(scenario())
