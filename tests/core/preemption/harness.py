"""A rules 2 cluster for preemption tests."""

from raftalloc.core.machine import apply, next_due_ms
from raftalloc.core.model import commands
from raftalloc.core.model.commands import CommandEnvelope, Entry
from raftalloc.core.model.events import PREEMPTED, Ended, Granted, Preempting
from raftalloc.core.model.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.state.root import State
from tests.core.support.commands import allocate, vector
from tests.core.support.rig import Rig

GRACE = 5_000
HOUR = 3_600_000


class UnauditedRig(Rig):
    """Checks invariants, snapshots, folding and the fast path, without the rules 1 oracle."""

    def __init__(self):
        super().__init__(judged=False)
        self.audit.follow = lambda *_: None


class Cluster:
    def __init__(self, *setup, checked=True, **settings):
        self.rig = UnauditedRig() if checked else None
        self.state = self.rig.state if checked else State.genesis()
        self.now, self.events = 1, []
        defaults = {"preemption": commands.LOWER_PRIORITY, "grace_ms": GRACE, "min_run_ms": 0}
        self.send(commands.SwitchRules(2), commands.SetQueue(**defaults | settings), *setup)

    def send(self, *batch):
        """Apply one entry and return the subject of its last command."""
        envelopes = tuple(map(CommandEnvelope, batch))
        if self.rig:
            result = self.rig.enter(self.now, envelopes)
        else:
            result = apply(self.state, Entry(self.now, "test", envelopes), self.state.index + 1)
        self.events += [record.event for record in result.events]
        return result.outcomes[-1].subject

    def advance(self, ms=GRACE):
        """Tick slightly late, as a leader does, until nothing is due."""
        self.now += ms + 1
        while 0 < next_due_ms(self.state) <= self.now:
            self.send(commands.Tick())

    def release(self, *ids):
        grants = {event.allocation_id: event for event in self.of(Granted)}
        self.send(*(commands.Release(i, grants[i].token, grants[i].agent_id) for i in ids))

    def of(self, event_type):
        return [event for event in self.events if isinstance(event, event_type)]

    def notified(self):
        return sorted(event.allocation_id for event in self.of(Preempting))

    def preempted(self):
        return sorted(event.allocation_id for event in self.of(Ended) if event.reason == PREEMPTED)

    def started(self, request_id):
        return sum(event.request_id == request_id for event in self.of(Granted))


def low(agent="batch", **fields):
    return allocate(agent, **{"priority": commands.LOW} | fields)


def urgent(agent="web", **fields):
    return allocate(agent, **{"priority": commands.CRITICAL, "wait_ms": HOUR} | fields)


def team(name, parent="root", limits=None, **spec):
    spec = {key: vector(value) if isinstance(value, dict) else value for key, value in spec.items()}
    return QuotaNode(name, parent, vector(limits or {}), allowance=QuotaSpec(**spec))


def quotas(*teams):
    return commands.ApplyQuotas(teams)
