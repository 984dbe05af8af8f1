"""Check that cluster time follows the wall clocks of a majority, and never a single one."""

from collections.abc import Mapping, Sequence

from tools.simulation.oracles.violation import Violation

CATCH_UP_SECONDS = 3.0
SLACK_MS = 120_000
"""Far above the drift of a run, and far below the large jumps of a wall clock."""


class TimeOracle:
    """All times are offsets from true time, in ms."""

    def __init__(self) -> None:
        self._highest: dict[str, int] = {}
        self._ceiling_ms = 0

    def on_clocks(self, offsets: Mapping[str, int]) -> None:
        for replica_id, offset_ms in offsets.items():
            self._highest[replica_id] = max(offset_ms, self._highest.get(replica_id, 0))

    def on_entry(self, offset_ms: int, voters: int) -> None:
        """Require that a quorum of clocks has at some time been as far ahead as an entry."""
        highest = sorted([*self._highest.values(), *[0] * voters], reverse=True)
        self._ceiling_ms = max(self._ceiling_ms, highest[voters // 2])
        if offset_ms > self._ceiling_ms + SLACK_MS:
            raise Violation("majority-time", f"a minority moves cluster time {offset_ms} ms ahead")

    def check_caught_up(self, offset_ms: int, voter_offsets: Sequence[int]) -> None:
        behind_ms = sorted(voter_offsets, reverse=True)[len(voter_offsets) // 2] - offset_ms
        if behind_ms > SLACK_MS:
            raise Violation("majority-time", f"cluster time stays {behind_ms} ms behind")
