"""A `TimedCluster` without the rig, for large states and long searches."""

from raftalloc.core.machine import apply
from raftalloc.core.model.commands import CommandEnvelope, Entry, SwitchRules
from raftalloc.core.state.root import State
from tests.core.support.timed_cluster import TimedCluster


class PlainCluster(TimedCluster):
    """`history` holds each entry with its event records."""

    def __init__(self, *setup):
        self.state, self.now_ms, self.log, self.history = State.genesis(), 1000, [], []
        self.run(SwitchRules(2), *setup)

    def run(self, *batch):
        entry = Entry(self.now_ms, "r1", tuple(map(CommandEnvelope, batch)))
        applied = apply(self.state, entry, self.state.index + 1)
        self.log += [record.event for record in applied.events]
        self.history.append((entry, applied.events))
        return applied.outcomes[-1]
