"""A state machine under rules 2 whose timers fire on time, checked by the rig after each entry."""

from raftalloc.core.machine import next_due_ms
from raftalloc.core.model import commands
from raftalloc.core.model.quota_spec import QuotaNode, QuotaSpec
from tests.core.support.rig import Rig

MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR


class TimedCluster:
    def __init__(self, *setup, rules=2):
        self.rig = Rig(judged=False)
        self.rig.audit.follow = lambda *_: None  # The oracle models rules 1.
        self.state, self.now_ms, self.log = self.rig.state, 1000, []
        self.run(commands.SwitchRules(rules), *setup)

    def run(self, *batch):
        """Apply one entry and return its last outcome."""
        applied = self.rig.enter(self.now_ms, [commands.CommandEnvelope(each) for each in batch])
        self.log += [record.event for record in applied.events]
        return applied.outcomes[-1]

    def advance_to(self, at_ms):
        for _ in range(1000):
            self.now_ms = max(self.now_ms, min(next_due_ms(self.state) or at_ms, at_ms))
            self.run(commands.Tick())
            if self.now_ms == at_ms and not 0 < next_due_ms(self.state) <= at_ms:
                return
        raise AssertionError("the timers never settle")

    def events(self, event_type):
        """Return all past events of a type."""
        return [event for event in self.log if isinstance(event, event_type)]

    def values(self, event_type, field):
        """Return one field of all past events of a type."""
        return [getattr(event, field) for event in self.log if isinstance(event, event_type)]

    def release(self, allocation_id):
        row, get = self.state.allocations.row(allocation_id), self.state.allocations.get
        agent = self.state.strings.text(get(row, "agent"))
        return self.run(commands.Release(allocation_id, get(row, "token"), agent))


def quota_with(name, **spec):
    return commands.ApplyQuotas((QuotaNode(name, "", allowance=QuotaSpec(**spec)),))
