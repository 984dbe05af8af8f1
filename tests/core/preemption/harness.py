"""Helpers for preemption tests."""

from raftalloc.core.model import commands
from raftalloc.core.model.events import PREEMPTED, Ended, Granted, Preempting
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from tests.core.support.commands import allocate, vector
from tests.core.support.harness import HOUR, Harness
from tests.core.support.replicas import AllReplicas

GRACE = 5_000


class PreemptionHarness(Harness):
    """Enables preemption. `settings` are fields of `SetQueue`."""

    def __init__(self, *setup, replicas=AllReplicas, **settings):
        defaults = {"preemption": commands.LOWER_PRIORITY, "grace_ms": GRACE, "min_run_ms": 0}
        super().__init__(
            commands.SetQueue(**defaults | settings), *setup, now_ms=1, replicas=replicas
        )

    def tick_after(self, duration_ms=GRACE):
        """Jump just past a duration, then tick until nothing is due."""
        self.now_ms += duration_ms + 1
        self.fire_timers(self.now_ms)

    def notified(self):
        return sorted(event.allocation_id for event in self.events(Preempting))

    def preempted(self):
        return sorted(
            event.allocation_id for event in self.events(Ended) if event.reason == PREEMPTED
        )

    def started(self, request_id):
        return sum(event.request_id == request_id for event in self.events(Granted))


def low(agent="batch", **fields):
    return allocate(agent, **{"priority": commands.LOW} | fields)


def urgent(agent="web", **fields):
    return allocate(agent, **{"priority": commands.CRITICAL, "wait_ms": HOUR} | fields)


def team(name, parent="root", limits=None, **spec):
    spec = {key: vector(value) if isinstance(value, dict) else value for key, value in spec.items()}
    return QuotaNode(name, parent, vector(limits or {}), allowance=QuotaSpec(**spec))


def quotas(*teams):
    return commands.ApplyQuotas(teams)
