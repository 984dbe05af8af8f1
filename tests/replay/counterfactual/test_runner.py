"""Counterfactual runs: equal settings reproduce a log exactly, and overrides give a valid variant.

In a report, "lived" is the recorded run and "other" is the counterfactual one.
"""

import asyncio
import functools
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.client.client import Client
from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.invariants import check
from raftalloc.core.model.commands import (
    BEST_FIT,
    CRITICAL,
    FIFO,
    FIRST_FIT,
    GREEDY,
    LOW,
    LOWER_PRIORITY,
    NO_PREEMPTION,
    PRIORITY,
    WORST_FIT,
    Cancel,
    OpenSession,
    Origin,
    Release,
    Renew,
    SetQueue,
    Tick,
)
from raftalloc.core.model.events import EntrySkipped, EventRecord
from raftalloc.core.model.records import GRANTED
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.model.throttling.throttle import AcquirePermit, LimitSpec, SetRateLimit
from raftalloc.core.state.root import State
from raftalloc.errors import InvalidRequest
from raftalloc.replay.counterfactual.matching import BaselineIndex
from raftalloc.replay.counterfactual.runner import CounterfactualRun, Overrides, evaluate
from raftalloc.replay.counterfactual.source import ClusterSource, DirectorySource
from raftalloc.runtime.system import SystemDisk
from raftalloc.server.wiring import components
from raftalloc.service.fsm.retention import Retention
from raftalloc.storage.snapshots import SnapshotStore
from tests.core.support.budgets import set_prices, set_quota
from tests.core.throttle.harness import caller, cost, rate
from tests.marks import campaign, slow_after_first
from tests.replay.counterfactual.support import HOUR_MS, START_MS, MemoryLog, fleet, request
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register
from tests.service.support.past_states import random_entries

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from tests.conftest import Run

cached_entries = functools.cache(random_entries)


def random_log(seed: int) -> MemoryLog:
    recorded = MemoryLog(rules=None)
    for entry in cached_entries(seed):
        recorded.apply(entry)
    return recorded


def release_of(applied: machine.ApplyResult, row: int = 0) -> Release:
    outcome = applied.outcomes[row]
    assert outcome.status == GRANTED
    return Release(outcome.subject, outcome.token, "a")


@pytest.mark.parametrize("seed", slow_after_first(campaign(short=[1, 2], long=[1, 2, 3])))
def test_no_overrides_reproduce_the_log_exactly(run: Run, seed: int):
    recorded = random_log(seed)
    report = run(evaluate(recorded, Overrides()))
    assert report["same"]
    assert report["diverged_at"] == 0
    assert report["chain"] == recorded.chain.hex()
    assert report["lived"] == report["other"]


def test_overrides_equal_to_the_recorded_settings_change_nothing(run: Run):
    recorded = MemoryLog()
    recorded.submit_at(0, SetQueue(initial=True, order=PRIORITY, ageing_ms=0))
    recorded.submit_at(1, *fleet(8, 4))
    for number in range(9):
        applied = recorded.submit_at(2 + number, request(cpu=3, duration_ms=4_000))
        if applied.outcomes[0].status == GRANTED and number % 2:
            recorded.submit_at(2.5 + number, release_of(applied))
    report = run(evaluate(recorded, Overrides(BEST_FIT, SetQueue(order=PRIORITY, ageing_ms=0))))
    assert report["same"]
    assert not run(evaluate(recorded, Overrides(policy=FIRST_FIT)))["same"]


def test_only_a_caller_that_lapsed_in_the_baseline_leaves_a_longer_queue(run: Run):
    leased = {"cpu": 8, "lease_ttl_ms": 10_000, "renews_wait": True}
    recorded = MemoryLog()
    recorded.submit_at(1, *fleet(8, 4))
    recorded.submit_at(2, request(cpu=4, duration_ms=60_000))  # First fit takes the large node.
    recorded.submit_at(3, request("alive", **leased))
    recorded.submit_at(4, request("dead", **leased | {"lease_ttl_ms": 1_000}))
    for at_s in (5, 100):
        recorded.submit_at(at_s, Tick())
    report = run(evaluate(recorded, Overrides(policy=FIRST_FIT)))
    assert report["lived"]["withdrawn"] == {"LEASE_EXPIRED": 1}
    assert report["other"]["withdrawn"] == {"CANCELLED": 1}


@pytest.mark.slow
def test_skipped_entry_is_skipped_again(run: Run):
    recorded = random_log(1)
    records = (EventRecord(EntrySkipped("00" * 16), -1),)
    index, at_ms = recorded.state.index + 1, recorded.state.now_ms
    machine.fold(recorded.state, records, index=index, at_ms=at_ms)
    events = entries.encode_events(records)
    recorded.chain = entries.next_chain(recorded.chain, index, b"cannot be read", events)
    recorded.log.append(entries.Block(index, at_ms, b"cannot be read", events, recorded.chain))
    recorded.submit_at((at_ms - START_MS) / 1000 + 1, request())
    report = run(evaluate(recorded, Overrides()))
    assert report["same"]
    assert report["chain"] == recorded.chain.hex()


@pytest.mark.parametrize("share", [0.0, 0.3, 0.9])
def test_run_can_start_at_any_index(run: Run, share: float):
    recorded = random_log(2)
    index = int(len(recorded.log) * share)
    report = run(evaluate(recorded, Overrides(), index=index))
    assert report["same"]
    assert report["from_index"] == index + 1
    with pytest.raises(InvalidRequest):
        run(evaluate(recorded, Overrides(), index=len(recorded.log)))


@pytest.mark.parametrize("seed", slow_after_first(campaign(short=[1, 2], long=[1, 2, 3, 4])))
@pytest.mark.parametrize(
    "change",
    [
        Overrides(policy=WORST_FIT),
        Overrides(queue=SetQueue(order=FIFO, backfill=GREEDY)),
        Overrides(FIRST_FIT, SetQueue(order=PRIORITY, ageing_ms=0, preemption=LOWER_PRIORITY)),
    ],
)
def test_counterfactual_state_keeps_the_invariants(run: Run, seed: int, change: Overrides):
    recorded = random_log(seed)
    baseline = BaselineIndex()
    for block in recorded.log:
        baseline.add_block(block)
    other = CounterfactualRun(State.genesis(), entries.CHAIN_START, change, baseline)
    for block in recorded.log:
        other.add_block(block, entries.decode_events(block.events))
        assert check(other.state) == []
    other.finish(recorded.state.now_ms)
    assert other.state.now_ms <= recorded.state.now_ms
    assert run(evaluate(recorded, change))["lived"] == run(evaluate(recorded, Overrides()))["lived"]


def contended_log(order: int) -> MemoryLog:
    """Return a log with one slot, held for 10 s at a time. LOW queues before CRITICAL."""
    recorded = MemoryLog()
    recorded.submit_at(0, SetQueue(initial=True, order=order, ageing_ms=0))
    recorded.submit_at(0, *fleet(4))
    held = recorded.submit_at(1, request())
    recorded.submit_at(2, request(priority=LOW))
    recorded.submit_at(3, request(priority=CRITICAL))
    second = recorded.submit_at(11, release_of(held))
    grants = [item.event for item in second.events if type(item.event).__name__ == "Granted"]
    third = recorded.submit_at(21, Release(grants[0].allocation_id, grants[0].token, "a"))  # type: ignore[union-attr]  # a grant
    grants = [item.event for item in third.events if type(item.event).__name__ == "Granted"]
    recorded.submit_at(31, Release(grants[0].allocation_id, grants[0].token, "a"))  # type: ignore[union-attr]  # a grant
    recorded.submit_at(40, *fleet(4))
    return recorded


def test_calls_spend_budgets_in_a_diverged_run(run: Run):
    recorded = contended_log(FIFO)
    recorded.submit_at(
        41,
        SetRateLimit("llm", "", LimitSpec((rate(10),))),
        set_prices({"cpu": 1}, {"llm": {"tokens": 1}}),
        set_quota("root", budgets={"cost": "1/day"}),
    )
    recorded.submit_at(
        42, AcquirePermit(caller(), "p", cost(1, tokens=1_000_000)), request(wait_ms=0)
    )
    report = run(evaluate(recorded, Overrides(queue=SetQueue(order=PRIORITY))))
    assert not report["same"]
    assert report["other"]["refused"] == report["lived"]["refused"] == {"BUDGET_EXCEEDED": 1}


def test_queue_order_changes_waits_and_releases_follow_their_grants(run: Run):
    """By arrival LOW waits 9 s and CRITICAL 18 s; by priority CRITICAL 8 s and LOW 19 s. All hold it for 10 s."""
    by_arrival, by_priority = contended_log(FIFO), contended_log(PRIORITY)
    expected = {FIFO: {"LOW": 9.0, "CRITICAL": 18.0}, PRIORITY: {"LOW": 19.0, "CRITICAL": 8.0}}
    for recorded, original, other in ((by_arrival, FIFO, PRIORITY), (by_priority, PRIORITY, FIFO)):
        report: dict[str, Any] = run(evaluate(recorded, Overrides(queue=SetQueue(order=other))))
        for side, order in (("lived", original), ("other", other)):
            waits = {name: each["mean"] for name, each in report[side]["waits_s"].items()}
            assert waits == {**expected[order], "MEDIUM": 0.0}, (side, order)
            assert report[side]["granted"] == 3
            assert report[side]["ended"] == {"RELEASED": 3}
            assert report[side]["refused"] == {}
        recorded_use = report["lived"]["utilisation"]["cpu"]
        assert (
            recorded_use
            == report["other"]["utilisation"]["cpu"]
            == pytest.approx(30 / 40, abs=1e-6)
        )
        assert report["arrivals"] == 3


def test_earlier_grant_shifts_its_renewals_and_release(run: Run):
    """worst_fit leaves no empty node for the large request. With best_fit it starts at once."""
    recorded = MemoryLog()
    recorded.submit_at(0, *fleet(8, 8))
    recorded.submit_at(1, request("s", 2, policy=WORST_FIT, duration_ms=20_000))
    recorded.submit_at(1, request("s", 2, policy=WORST_FIT, duration_ms=20_000))
    recorded.submit_at(2, request("l", 8, policy=WORST_FIT, lease_ttl_ms=6_000))
    recorded.submit_at(21, *fleet(8, 8))
    (grant,) = [live for live in range(1, 9) if recorded.state.allocations.row(live) >= 0]
    token = recorded.state.token
    for at_s in (25, 30):
        recorded.submit_at(at_s, Renew(grant, token, "l"))
    recorded.submit_at(31, Release(grant, token, "l"))
    recorded.submit_at(60, *fleet(8, 8))
    report: dict[str, Any] = run(evaluate(recorded, Overrides(policy=BEST_FIT)))
    assert report["lived"]["waits_s"]["MEDIUM"]["p99"] == 19.0
    assert report["other"]["waits_s"]["MEDIUM"]["p99"] == 0.0
    for side in ("lived", "other"):
        assert report[side]["ended"] == {"DURATION_ENDED": 2, "RELEASED": 1}
        assert report[side]["utilisation"]["cpu"] == pytest.approx(
            (2 * 2 * 20 + 8 * 10) / (16 * 60), abs=1e-6
        )


def preemption_log(*, preemption: int) -> MemoryLog:
    """Return a log with a requeueable 20 s job, during which an urgent 10 s job arrives."""
    recorded = MemoryLog()
    recorded.submit_at(0, *fleet(4), SetQueue(preemption=preemption, grace_ms=2_000, min_run_ms=0))
    granted = recorded.submit_at(1, request("a", priority=1, requeue=True))
    recorded.submit_at(5, request("u", priority=4, duration_ms=10_000))
    if preemption == NO_PREEMPTION:
        recorded.submit_at(21, release_of(granted))
    else:
        recorded.submit_at(7, Tick())
        recorded.submit_at(17, Tick())
        (live,) = recorded.state.allocations.rows
        recorded.submit_at(37, Release(live, recorded.state.token, "a"))
    recorded.submit_at(90, *fleet(4))
    return recorded


def test_requeued_victim_runs_its_full_duration_again(run: Run):
    change = Overrides(queue=SetQueue(preemption=LOWER_PRIORITY, grace_ms=2_000, min_run_ms=0))
    report: dict[str, Any] = run(evaluate(preemption_log(preemption=NO_PREEMPTION), change))
    assert report["lived"]["ended"] == {"RELEASED": 1, "DURATION_ENDED": 1}
    assert report["other"]["ended"] == {"PREEMPTED": 1, "RELEASED": 1, "DURATION_ENDED": 1}
    # 6 s until the grace period ends, 10 s for the urgent job, then the full 20 s again.
    use = report["other"]["utilisation"]["cpu"]
    assert use == pytest.approx((6 + 10 + 20) / 90, abs=1e-6)


def test_without_preemption_the_release_applies_to_the_original_grant(run: Run):
    change = Overrides(queue=SetQueue(preemption=NO_PREEMPTION))
    report: dict[str, Any] = run(evaluate(preemption_log(preemption=LOWER_PRIORITY), change))
    assert report["lived"]["ended"] == {"PREEMPTED": 1, "RELEASED": 1, "DURATION_ENDED": 1}
    assert report["other"]["ended"] == {"RELEASED": 1, "DURATION_ENDED": 1}


def test_retries_and_rejected_commands_have_no_effect(run: Run):
    recorded = MemoryLog()
    recorded.submit_at(0, *fleet(4, 4))
    session = recorded.submit_at(1, OpenSession()).outcomes[0].subject
    origin = Origin("local", session, 1)
    first = recorded.submit_at(2, request(), origin=origin)
    recorded.submit_at(3, request(), origin=origin)  # a retry after a lost response
    grant = first.outcomes[0]
    recorded.submit_at(4, Release(grant.subject, grant.token + 9, "a"))  # rejected
    recorded.submit_at(5, Release(grant.subject, grant.token, "a"))
    recorded.submit_at(6, Release(grant.subject, grant.token, "a"))  # rejected: it has ended
    recorded.submit_at(9, *fleet(4, 4))
    report: dict[str, Any] = run(evaluate(recorded, Overrides(policy=WORST_FIT)))
    assert report["arrivals"] == 1
    assert report["other"]["granted"] == report["lived"]["granted"] == 1
    assert report["other"]["ended"] == {"RELEASED": 1}


def test_cancellation_reaches_the_corresponding_request(run: Run):
    """Request ids may differ between the runs."""
    recorded = MemoryLog()
    recorded.submit_at(0, *fleet(4))
    recorded.submit_at(1, request("x", 3, policy=FIRST_FIT))
    waits = recorded.submit_at(2, request("gone", 4, policy=FIRST_FIT)).outcomes[0]
    recorded.submit_at(3, request("stays", 4, policy=FIRST_FIT))
    recorded.submit_at(4, Cancel(waits.subject, "gone"))
    report: dict[str, Any] = run(evaluate(recorded, Overrides(policy=WORST_FIT)))
    assert report["diverged_at"] == 3
    assert report["other"]["withdrawn"] == report["lived"]["withdrawn"] == {"CANCELLED": 1}
    assert report["other"]["waiting"] == 1


def test_policy_override_replaces_request_scorers(run: Run):
    recorded = MemoryLog()
    recorded.submit_at(0, *fleet(8, 4))
    recorded.submit_at(1, request("a", 2, terms=PlacementSpec(scorers=(("worst_fit", 1),))))
    recorded.submit_at(2, request("b", 2))
    recorded.submit_at(9, *fleet(8, 4))
    other = CounterfactualRun(
        State.genesis(), entries.CHAIN_START, Overrides(BEST_FIT), BaselineIndex()
    )
    for block in recorded.log:
        other.add_block(block, entries.decode_events(block.events))
    assert list(recorded.state.fleet.allocations) == [1, 1]
    assert list(other.state.fleet.allocations) == [0, 2]


def agents_of(report: dict[str, Any], side: str) -> Sequence[str]:
    return list(report[side]["fairness"]["dominant_share"])


@pytest.mark.slow
def test_directory_and_live_cluster_give_the_same_report(run: Run, tmp_path: Path):
    async def from_cluster() -> tuple[dict[str, Any], dict[str, Any], int]:
        async with embedded_transport(tmp_path) as transport:
            await register(transport, cpu=4_000)
            for number in range(6):
                await call_rpc(
                    transport,
                    "Allocator/Allocate",
                    allocate_request(
                        agent_id=f"a{number}", resources={"cpu": 1_500}, wait_ms=HOUR_MS
                    ),
                )
            client = Client(transport=transport)
            whole = await evaluate(ClusterSource(client), Overrides(queue=SetQueue(order=FIFO)))
            part = await evaluate(ClusterSource(client), Overrides(), index=6)
            return whole, part, 6

    async def from_directory(index: int) -> tuple[dict[str, Any], dict[str, Any]]:
        history = DirectorySource(str(tmp_path / "data"))
        try:
            return (
                await evaluate(history, Overrides(queue=SetQueue(order=FIFO))),
                await evaluate(history, Overrides(), index=index),
            )
        finally:
            await history.close()

    whole, part, index = run(from_cluster())
    offline, offline_part = run(from_directory(index))
    assert part["same"]
    assert offline_part["same"]
    assert offline_part["from_index"] == part["from_index"] == index + 1
    assert offline["arrivals"] == whole["arrivals"] == 6
    assert offline["lived"]["granted"] == whole["lived"]["granted"] == 2
    assert agents_of(offline, "other") == agents_of(whole, "other")


@pytest.mark.slow
def test_truncated_history_is_evaluated_from_the_oldest_snapshot(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """The run starts from the oldest retained snapshot."""
    monkeypatch.setenv("RAFTALLOC_STORAGE_SNAPSHOT_ENTRIES", "10")
    retentions = []

    def small_retention(store, **_):
        retentions.append(Retention(store, age_ms_max=0, bytes_max=4_000))
        return retentions[0]

    monkeypatch.setattr(components, "Retention", small_retention)

    async def from_cluster() -> tuple[dict[str, Any], list[int]]:
        async with embedded_transport(tmp_path) as transport:
            await register(transport, cpu=4_000)
            for _ in range(60):
                await call_rpc(transport, "Allocator/Allocate", allocate_request())
            client = Client(transport=transport)
            while (await client.admin.status()).lowest_index <= 10:  # noqa: ASYNC110
                await asyncio.sleep(0.05)  # Retention waits for the rollups.
            async with retentions[0]._pass_lock:  # Another pass would delete the oldest snapshot.
                report = await evaluate(ClusterSource(client), Overrides())
                store = SnapshotStore(SystemDisk(), f"{tmp_path}/data/events/snapshots")
                return report, store.indices()

    report, snapshots = run(from_cluster())
    assert report["same"]
    assert report["from_index"] == min(snapshots) + 1 > 10
    assert len(snapshots) > 1


def test_a_directory_without_events_is_refused(tmp_path: Path):
    with pytest.raises(InvalidRequest):
        DirectorySource(str(tmp_path))
