"""Isolation and liveness after every entry of random command mixes."""

from collections import Counter

import pytest

from raftalloc.core.machine import next_due_ms
from raftalloc.core.model import events
from raftalloc.core.scheduler.feasibility import Blocked, compile_request, try_start
from tests.core.oracle.pools import IsolationAudit
from tests.core.pools.harness import PoolHarness
from tests.core.support.harness import MINUTE
from tests.core.support.pool_walk import PoolWalk
from tests.marks import campaign, heavy_after_first

pytestmark = pytest.mark.slow


class IsolationHarness(PoolHarness):
    def __init__(self):
        self.audit, self._audited = IsolationAudit(), 0
        super().__init__()

    def apply(self, *args):
        result, state = super().apply(*args), self.state
        for event in self.log[self._audited :]:
            self.audit.observe(event)
        self._audited = len(self.log)
        plans = state.planned_starts.by_id
        self.audit.check_settled({each: list(plan.amounts) for each, plan in plans.items()})
        if not 0 < next_due_ms(state) <= self.now_ms:  # Otherwise the next entry follows at once.
            for bucket in state.queue.buckets.by_key.values():
                self._check_blocked(state.queue.requests[bucket.head].queued)
        return result

    def _check_blocked(self, request):
        """Ask the scheduler afresh and, where only pools and capacity matter, the model too."""
        state = self.state
        assert isinstance(try_start(state, request, compile_request(state, request)), Blocked)
        chain = state.quotas.chain(state.quotas.charged_row(request.agent_type))
        is_limited = any(state.quotas.limit[row].min() < 10**6 for row in chain)
        is_promised = state.planned_starts.by_id or state.reservations.any_upcoming()
        is_cpu_only = [kind for kind, _ in request.demand] == ["cpu"]
        if (
            is_limited
            or is_promised
            or request.gang
            or not (is_cpu_only and request.terms.is_simple)
        ):
            return
        where = request.agent_type, request.terms.pool, request.constraints
        for row in state.fleet.rows_in_order():
            if state.fleet.is_ready[row] and self.audit.allows(*where, state.fleet.ids[row]):
                free = state.fleet.matrix.free[row, state.kinds.column("cpu")]
                assert free < request.demand[0][1], request


def walk(seed, steps):
    """Run one random log, and count its events by type."""
    harness = IsolationHarness()
    source = PoolWalk(seed, harness.state)
    harness.submit(*source.setup())
    for _ in range(steps):
        harness.now_ms += source.pick(0, 1000, 10_000, 30_000, MINUTE)
        harness.submit(*source.entry())
    return Counter(map(type, harness.log))


@pytest.mark.parametrize("seed", heavy_after_first(range(campaign(short=2, long=10))))
def test_no_work_enters_a_closed_pool_and_none_waits_for_an_open_one(seed):
    assert walk(seed, 120 if seed else 40)[events.Granted] > 10
