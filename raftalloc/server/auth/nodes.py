"""Confine a node principal, which may register nodes but not manage them, to its own nodes."""

from typing import TYPE_CHECKING

from raftalloc.core import work
from raftalloc.core.access.targets import Target, node_target, registered_pool
from raftalloc.core.model.cluster.access import MANAGE_NODES, MANAGE_POOLS
from raftalloc.core.model.commands import MergeNode
from raftalloc.core.model.fleet.node_layers import AGENT, PROGRAM
from raftalloc.errors import Forbidden

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.core.access.authority import Authority
    from raftalloc.core.model.commands import RegisterNode
    from raftalloc.core.state.root import State


def check_reported(state: State, authority: Authority, node_ids: Iterable[str]) -> tuple[str, ...]:
    """Return the nodes that the caller acquires by reporting them. Raises Forbidden for another's."""
    if authority.manages_all_nodes:
        return ()
    unowned: dict[str, None] = {}
    for node_id in work.counted(node_ids, 2):
        owner = state.access.node_owner(node_id)
        if owner == authority.principal or state.fleet.row(node_id) < 0:
            continue
        target = node_target(state, node_id)
        if owner and authority.is_denied(state, MANAGE_NODES, target):
            raise Forbidden(
                f"node_id: node {node_id} belongs to another principal than {authority.principal}; "
                "give this machine another host name or node ID (`raftalloc agent --node-id`), or, "
                "if it replaces that node, have an administrator remove the node first"
            )
        if not (owner or authority.also_has(state, MANAGE_NODES, target)):
            unowned[node_id] = None
    return tuple(unowned)


def may_report_idleness(state: State, authority: Authority, node_id: str) -> bool:
    """Return whether to believe a caller that has passed `check_reported`, since idle times end work.

    Any node principal can acquire a node that an administrator has only described. So unless the caller
    manages the node, the machine must have registered itself.
    """
    node = state.fleet.find(node_id)
    if node is None:
        return False
    if authority.manages_all_nodes or node.discovered_by in (PROGRAM, AGENT):
        return True
    return authority.also_has(state, MANAGE_NODES, node_target(state, node_id))


def acquired_by_registration(
    state: State, authority: Authority, command: RegisterNode | MergeNode
) -> tuple[str, ...]:
    """Return the node that the caller has just registered, if it becomes the owner.

    An administrator owns a machine that it reports, but not one that it only describes for an agent.
    """
    node_id = command.node_id
    is_own_machine = isinstance(command, MergeNode) and command.source in (PROGRAM, AGENT)
    if is_own_machine:
        return () if state.access.node_owner(node_id) else (node_id,)
    return check_reported(state, authority, (node_id,))


def check_registration(
    state: State, authority: Authority, command: RegisterNode | MergeNode
) -> None:
    """Raise Forbidden if a node principal would change another's node, or the pool of any."""
    check_reported(state, authority, (command.node_id,))
    old = node_target(state, command.node_id)
    if state.fleet.row(command.node_id) < 0 or not authority.is_denied(state, MANAGE_NODES, old):
        return
    new = Target("attributes.pool", pool=registered_pool(state, command))
    if new.pool != old.pool and not all(
        authority.also_has(state, MANAGE_POOLS, each) for each in (old, new)
    ):
        remedy = f"set the attribute pool={old.pool}" if old.pool else "omit the attribute"
        raise Forbidden(
            f"attributes.pool: principal {authority.principal} needs the permission {MANAGE_POOLS} to "
            f"change the pool of node {command.node_id}; {remedy}, or have an administrator move the node"
        )
