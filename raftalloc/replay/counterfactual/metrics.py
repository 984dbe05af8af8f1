"""Statistics for one run: wait times, utilization, rejections, preemptions and fairness."""

from typing import TYPE_CHECKING, Final

from raftalloc.analytics.fairness import DominantShares, jain_ppm
from raftalloc.analytics.tally import Tally
from raftalloc.core.model.commands import PRIORITY_NAMES, Allocate
from raftalloc.core.model.events import EventRecord, Granted, Refused, Resized
from raftalloc.core.query import views

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.commands import Entry
    from raftalloc.core.state.root import State

MILLION: Final = 1_000_000
UNLIMITED: Final = 1 << 62


class RunMetrics:
    """Accumulates the statistics of a run, one entry at a time."""

    def __init__(self, state: State) -> None:
        """Follow `state`. Its current allocations count as usage but not as grants."""
        self._state = state
        self._replacements: set[int] = set()
        self._tally = Tally()
        self._shares = DominantShares()
        if state.now_ms:
            self._tally.usage.advance(state.now_ms)
            self._shares.advance(state.now_ms)
        for node in views.nodes(state, limit=UNLIMITED):
            self._tally.usage.register(node.node_id, node.capacity)
        for each in views.allocations(state, limit=UNLIMITED):
            self._tally.seed(each.allocation_id, each.demand)
            self._shares.seed(each.allocation_id, each.agent_type, each.demand)
            if each.replaces:
                self._replacements.add(each.allocation_id)
        self._correct_replacements(state.now_ms)

    def add(self, entry: Entry, events: Sequence[EventRecord]) -> None:
        """Count an applied entry's events, ignoring rejections of commands other than Allocate."""
        commands = [envelope.command for envelope in entry.envelopes]
        counts = [command.count if isinstance(command, Allocate) else 1 for command in commands]
        counted = [
            item
            for item in events
            if type(item.event) is not Refused
            or (item.cause >= 0 and isinstance(commands[item.cause], Allocate))
        ]
        self._tally.add(entry.at_ms, counted, counts)
        self._shares.add(entry.at_ms, events)
        for item in events:
            if type(item.event) is Granted and item.event.replaces:
                self._replacements.add(item.event.allocation_id)
        self._correct_replacements(entry.at_ms)

    def _correct_replacements(self, at_ms: int) -> None:
        """Leave out the provider amounts that a migration's replacement shares with its original."""
        state = self._state
        for allocation_id in sorted(self._replacements):
            row = state.allocations.row(allocation_id)
            if row < 0:
                self._replacements.remove(allocation_id)
                continue
            parts = state.supplied_parts(row)
            if parts == state.allocations.parts(row):  # It will share nothing from now on.
                self._replacements.remove(allocation_id)
            demand = tuple((state.kinds.names[kind], amount) for kind, amount, _ in parts)
            # The statistics read only the ID and the demand of a resize.
            resize = Resized(
                allocation_id,
                demand,
                suppliers=(),
                devices=(),
                agent_id="",
                workflow_id="",
                node_id="",
            )
            records = [EventRecord(resize, cause=-1)]
            self._tally.add(at_ms, records)
            self._shares.add(at_ms, records)

    def finish(self, at_ms: int) -> None:
        """Close the measurement interval at `at_ms`."""
        self._tally.usage.advance(at_ms)
        self._tally.usage.freeze_mean()
        self._shares.advance(at_ms)

    def summarize(self, state: State) -> dict[str, object]:
        """Return JSON statistics for the final `state`: times in seconds, shares in 0..1."""
        rows = views.pending_requests(state, limit=UNLIMITED)
        tally = self._tally
        usage = self._tally.usage
        dominant = self._shares.dominant_ppm(usage.capacity_ms())
        return {
            "granted": tally.placed,
            "waiting": sum(each.count - each.started for each in rows),
            "live": tally.live,
            "refused": dict(sorted(tally.rejected.items())),
            "withdrawn": dict(sorted(tally.withdrawn.items())),
            "ended": dict(sorted(tally.ended.items())),
            "preempted": tally.preempted,
            "waits_s": {
                PRIORITY_NAMES[each]: self._summarize_waits(each)
                for each in tally.waits.priorities()
            },
            "utilisation": {kind: usage.mean_ppm(kind) / MILLION for kind in usage.kinds()},
            "fairness": {
                "jain": jain_ppm(list(dominant.values())) / MILLION,
                "dominant_share": {name: share / MILLION for name, share in dominant.items()},
            },
        }

    def _summarize_waits(self, priority: int) -> dict[str, float]:
        waits = self._tally.waits
        return {
            "granted": waits.count(priority),
            "mean": waits.mean_ms(priority) / 1000,
            "p50": waits.quantile_ms(priority, 50) / 1000,
            "p99": waits.quantile_ms(priority, 99) / 1000,
        }
