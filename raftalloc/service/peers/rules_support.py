"""The rules versions that the members support, and the version that a leader switches to.

A leader first raises older data to the previous release's rules, which every supported peer knows.
It switches to a newer version once all members report it.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.core.model.commands import SwitchRules
from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.core.state.root import RULES_VERSION

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import Clock

REPORT_SECONDS_MAX: Final = 3.0
"""Age after which a report no longer counts, because its replica may be stopped for a rollback."""


class RulesSupport:
    """The newest rules version of this replica, and the last one that each peer reported."""

    def __init__(self, clock: Clock, replica_id: str, local: int = RULES_VERSION) -> None:
        self.local = local
        self.members: Callable[[], Collection[str]] = lambda: (replica_id,)
        self._clock = clock
        self._replica_id = replica_id
        self._reports: dict[str, tuple[int, float]] = {}

    def record(self, replica_id: str, version: int) -> None:
        self._reports[replica_id] = version, self._clock.monotonic()

    def members_without(self, version: int) -> list[str]:
        """Return the members that have not recently reported support for a version."""
        versions = self._recent_versions()
        return sorted(name for name in self.members() if versions.get(name, 0) < version)

    def first_switches(self, state: State) -> list[SwitchRules]:
        """Return the switch that a new leader needs before it serves calls, if any."""
        # A new cluster has no release to go back to, so it waits for no member.
        is_new = not state.index
        version = min(self._recent_versions().values()) if is_new else self._common_version(state)
        return [SwitchRules(version)] if version > state.rules_version else []

    def due_switches(self, state: State) -> list[SwitchRules]:
        """Return the switch that all members now support, if any."""
        if state.rules_version >= self.local:
            return []
        version = self._common_version(state)
        return [SwitchRules(version)] if version > state.rules_version else []

    def _common_version(self, state: State) -> int:
        if state.recovery.paused_index:  # A rollback may be the way out of recovery mode.
            return PREVIOUS_RULES
        versions = self._recent_versions()
        reported = (versions.get(name, PREVIOUS_RULES) for name in self.members())
        return min([self.local, *reported])

    def _recent_versions(self) -> dict[str, int]:
        oldest = self._clock.monotonic() - REPORT_SECONDS_MAX
        recent = {name: version for name, (version, at) in self._reports.items() if at >= oldest}
        return recent | {self._replica_id: self.local}
