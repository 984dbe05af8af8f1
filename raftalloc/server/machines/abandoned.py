"""Find the nodes that a machine leaves behind when it returns under a new node ID.

They are removed, not ignored: a reporter that resumes must register again, and is then checked.
"""

from typing import TYPE_CHECKING

from raftalloc.api.machine_identity import BOOT_ID, HOSTNAME, card_uuids
from raftalloc.core.model.events import LOST, READY
from raftalloc.core.model.fleet import node_layers
from raftalloc.server.machines.duplicates import (
    is_from_program,
    other_nodes,
    reported_node,
    would_repeat,
)

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.core.model.commands import MergeNode
    from raftalloc.core.model.events import NodeRegistered
    from raftalloc.core.state.root import State


def find_abandoned(state: State, command: MergeNode, tracked: Collection[str] | None) -> list[str]:
    """Return the nodes that a report replaces.

    An embedded replica passes the nodes `tracked` since it opened. Any other is from a past run.
    """
    fleet = state.fleet
    machine = dict(reported_node(command).attributes)
    has_new_id = command.node_id != machine.get(HOSTNAME) and not fleet.find(command.node_id)
    if not has_new_id or BOOT_ID not in machine:
        return []

    def is_replaced(node: NodeRegistered) -> bool:
        if is_from_program(command) and node.discovered_by == node_layers.AGENT:
            return False
        if tracked is not None and node.node_id not in tracked:
            return True
        if not fleet.is_lost(fleet.row(node.node_id)):
            return False
        shared_cards = card_uuids(machine) & card_uuids(dict(node.attributes))
        return bool(shared_cards) or would_repeat(fleet, command, node)

    others = other_nodes(fleet, command.node_id, machine)
    return [node.node_id for node in others if is_replaced(node) and _is_disposable(state, node)]


def _is_disposable(state: State, node: NodeRegistered) -> bool:
    """Return whether removing a node loses no work, and nothing that an operator has set."""
    row = state.fleet.row(node.node_id)
    layers = node_layers.read_layers(node)
    return state.fleet.states[row] in (READY, LOST) and not (
        node.static
        or layers.settings
        or layers.source == node_layers.KUBERNETES
        or node.node_id in state.pools.managed
        or state.fleet.allocations[row]
        or state.reservations.booked_on(node.node_id)
        or state.reservations.maintenance_on(node.node_id)
    )
