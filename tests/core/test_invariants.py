"""The invariant checker reports each kind of corrupted state."""

from collections import OrderedDict

import pytest

from raftalloc.core.invariants import check
from tests.core.support.commands import allocate, node, provider, quota, reserve
from tests.core.support.harness import Harness


@pytest.fixture
def state():
    harness = Harness(replicas=None)
    harness.submit_at(
        1000,
        node("n1", ("T4", "T4"), cpu=4000),
        provider("p", api_quota=1000),
        quota("a", cpu=3500),
    )
    harness.submit_at(1000, allocate("a", cpu=1000, gpu=1000, lease_ttl_ms=5000, duration_ms=9000))
    harness.submit_at(1000, reserve("a", cpu=1000, gpu=500, start_ms=1000, duration_ms=9000))
    harness.submit_at(1001, allocate("a", cpu=400, reservation_id=2), allocate("a", api_quota=10))
    harness.submit_at(1001, allocate("b", cpu=1900, wait_ms=9000, count=2, gang=True, priority=1))
    harness.submit_at(1001, allocate("a", cpu=2500, wait_ms=9000))
    return harness.state


def test_valid_state_has_no_violations(state):
    assert check(state) == []


def corrupt(name, state):
    fleet, columns = state.fleet, state.allocations.table.columns
    waiting = next(iter(state.queue.requests.values()))
    reservation = state.reservations.by_id[2]
    cpu = state.kinds.column("cpu")
    match name:
        case "used":
            fleet.matrix.used[0, cpu] += 1
        case "held":
            fleet.matrix.held[0, cpu] -= 1
        case "free":
            fleet.matrix.free[0, cpu] += 1
        case "score":
            fleet.matrix.score[0] += 1
        case "allocation count":
            fleet.allocations[0] += 1
        case "total of cpu":
            fleet.totals[cpu] += 1
        case "node or provider scope":
            fleet.is_node[0] = False
        case "device 0 of n1: used":
            fleet.device_used[0, 0] -= 1
        case "device 1 of n1: held":
            fleet.device_held[0, 1] += 1
        case "device 1 of n1: free":
            fleet.device_free[0, 1] += 1
        case "allocated beyond":
            columns["device_amount"][0] = 1500
        case "devices do not add up":
            columns["devices"][0] = 3
        case "quota a: allocation count":
            state.quotas.allocations[state.quotas.row("a")] += 1
        case "quota root cpu: used":
            state.quotas.used[0, cpu] += 1
        case "quota a cpu: held":
            state.quotas.held[state.quotas.row("a"), cpu] += 1
        case "does not point to its row":
            columns["id"][0] = 77
        case "is duplicated":
            columns["token"][0] = columns["token"][1]
        case "not below the next id":
            state.next_id = 3
        case "lease expires after the end":
            columns["expires_ms"][0] = columns["ends_ms"][0] + 1
        case "reservation does not exist":
            columns["reservation_id"][0] = 99
        case "charged to root":
            columns["quota"][0] = 0
        case "from row":
            columns["amounts"][0, 0] = 0
        case "differ in size":
            state.allocations.table.add()
        case "wrong bucket":
            bucket = next(iter(state.queue.buckets.by_key.values()))
            bucket.requests = OrderedDict({4242: None})
        case "partially started":
            waiting.started = 1
        case "of 2 started":
            waiting.started = 2
        case "stale sort keys":
            state.queue.buckets.level[0] += 1
        case "wrong agent type":
            state.queue.buckets.agent_type[0] = 0
        case "does not add up to":
            reservation.remaining["cpu"] += 1
        case "more cpu is allocated than reserved":
            reservation.remaining["cpu"] = -1
        case "the first deadline is":
            state.deadlines.clear()


NAMES = [
    "used", "held", "free", "score", "allocation count", "total of cpu", "node or provider scope",
    "device 0 of n1: used", "device 1 of n1: held", "device 1 of n1: free", "allocated beyond",
    "devices do not add up", "quota a: allocation count", "quota root cpu: used", "quota a cpu: held",
    "does not point to its row",
    "is duplicated", "not below the next id", "lease expires after the end", "reservation does not exist",
    "charged to root", "from row", "differ in size", "wrong bucket", "partially started",
    "of 2 started", "stale sort keys", "wrong agent type", "does not add up to",
    "more cpu is allocated than reserved", "the first deadline is",
]  # fmt: skip


@pytest.mark.parametrize("name", NAMES)
def test_corrupted_state_is_reported(state, name):
    corrupt(name, state)
    assert [violation for violation in check(state) if name in violation], check(state)
