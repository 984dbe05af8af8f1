"""Repeat the baseline's scaling of elastic pools as plain node commands.

No autoscaler serves a counterfactual run, and its orders would have other IDs than the nodes that
register in the log.
"""

from typing import TYPE_CHECKING

from raftalloc.core.model.commands import Cordon, MergeNode, RegisterNode, RemoveNode
from raftalloc.core.model.events import DRAINING, NodeRegistered, NodeRemoved, NodeStateChanged
from raftalloc.core.model.fleet.node_layers import to_plain_command
from raftalloc.core.model.fleet.pools import ORDERED, ConfirmRemoval, PoolNodeChanged, ScalePool

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.commands import Command
    from raftalloc.core.model.events import EventRecord


class RecordedScaling:
    """Follows the nodes that the baseline ordered."""

    def __init__(self) -> None:
        self._ordered: dict[str, NodeRegistered | None] = {}
        self._removals: dict[int, list[Command]] = {}

    def add_baseline_events(self, records: Sequence[EventRecord]) -> None:
        """Note the events of the entry whose commands are translated next."""
        self._removals = {}
        for item in records:
            event = item.event
            if type(event) is PoolNodeChanged and event.stage == ORDERED:
                self._ordered[event.node_id] = None
            elif type(event) is NodeRegistered and event.node_id in self._ordered:
                self._ordered[event.node_id] = event
            elif type(event) is NodeStateChanged and event.state == DRAINING:
                self._removals.setdefault(item.cause, []).append(Cordon(event.node_id))
            elif type(event) is NodeRemoved:
                removal = RemoveNode(event.node_id, force=True)
                self._removals.setdefault(item.cause, []).append(removal)

    def translate(self, row: int, command: Command) -> list[Command]:
        """Return the commands that change the fleet as the entry's command at `row` did."""
        if isinstance(command, ScalePool):
            return self._removals.get(row, [])
        if isinstance(command, ConfirmRemoval):
            return [*self._removals.get(row, ()), command]
        if isinstance(command, RegisterNode | MergeNode) and (
            node := self._ordered.get(command.node_id)
        ):
            # This includes the pool and the attributes that the node inherited from its template.
            return [to_plain_command(node)]
        return [command]
