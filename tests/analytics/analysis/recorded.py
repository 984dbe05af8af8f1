"""A log on a virtual clock, decided by the real core and folded into the real rollups."""

from raftalloc.analytics.analysis.history import View
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.core import machine
from raftalloc.core.access.scope import CLUSTER_WIDE
from raftalloc.core.model.commands import SwitchRules, Tick
from raftalloc.core.state.root import RULES_VERSION
from tests.analytics.rollups.support import NO_LIMITS
from tests.replay.counterfactual.support import START_MS, MemoryLog
from tools.support.memory_chunks import MemoryChunks

EPOCH_MS = 20_000 * 86_400_000
"""The start of a UTC day."""
EVERYTHING = View()
HOUR = 3600
DAY = 24 * HOUR


class RecordedLog(MemoryLog):
    """Times are seconds after `EPOCH_MS`."""

    def __init__(self, *setup, rules=RULES_VERSION, limits=NO_LIMITS, start=0):
        super().__init__(rules=None)
        self.fold = Fold(MemoryChunks(), limits)
        self.now = 0
        self.at(start, SwitchRules(rules), *setup)

    def at(self, seconds, *commands):
        """Fire the timers that are due before a time, then apply commands and return their outcomes."""
        while 0 < (due_ms := machine.next_due_ms(self.state)) < EPOCH_MS + seconds * 1000:
            self._apply((max(due_ms, self.state.now_ms) - EPOCH_MS) / 1000, Tick())
        self.now = seconds
        return self._apply(seconds, *(commands or [Tick()])).outcomes

    def analyze(self, module, request, *inputs, view=EVERYTHING, scope=CLUSTER_WIDE, **options):
        reader = Reader(self.fold, EPOCH_MS + round(self.now * 1000), scope)
        return module.analyze(reader, view, request, *inputs, **options)

    def _apply(self, seconds, *commands):
        applied = self.submit_at(seconds + (EPOCH_MS - START_MS) / 1000, *commands)
        self.fold.add(self.log[-1])
        return applied
