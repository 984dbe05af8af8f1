"""The quotas, pools and priorities that a command acts on, for comparison with a binding."""

from collections.abc import Iterator
from typing import NamedTuple

from raftalloc.core.access.owners import find_owner
from raftalloc.core.model import commands
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.cluster.access import ClaimNodes
from raftalloc.core.model.commands import Command
from raftalloc.core.model.fleet import node_layers, pools
from raftalloc.core.model.fleet.cards import ReportCards
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries, FireTrigger
from raftalloc.core.model.throttling import throttle
from raftalloc.core.state.root import State


class Target(NamedTuple):
    """One thing that a command acts on. With neither a quota nor a pool, it is the cluster.

    Attributes:
        field: The request field that selects it.
        quota: The agent type or quota, or empty.
        pool: The pool, empty if there is none, or None if the command cannot involve a pool.
        priority: The requested priority, or 0.
        is_settings: The quota's own settings change, which needs a binding above that quota.
    """

    field: str
    quota: str = ""
    pool: str | None = ""
    priority: int = 0
    is_settings: bool = False


def command_targets(state: State, command: Command) -> Iterator[Target]:
    """Yield a command's targets. A command that is not listed here acts on the whole cluster."""
    match command:
        case commands.Allocate():
            yield Target("agent_type", command.agent_type, command.terms.pool, command.priority)
        case throttle.SettlePermit() if (
            command.caller.agent_type and not command.caller.allocation_id
        ):
            yield Target("caller.agent_type", command.caller.agent_type, None)
        case throttle.ResumeProvider() if command.quotas:
            yield from (Target("quota", name) for name in command.quotas)
        case commands.Renew() | commands.Release() | commands.Cancel() | costs.ReportUse():
            """Only the owner can send these, and it may always end or keep its work."""
        case commands.RenewWait() | commands.CloseSession():
            """As above."""
        case commands.CancelReservation() | commands.ReturnBudget() | throttle.SettlePermit():
            """As above."""
        case commands.OpenSession() | ExtendSeries() | ClaimNodes():
            """The server sends these for any caller."""
        case commands.Reserve():
            yield Target("agent_type", command.agent_type, command.pool, command.priority)
            yield from (Target("shared_with", name, None) for name in command.shared_with)
        case FireTrigger():
            yield from (Target("name", name, None) for name in command.quotas or ("",))
        case commands.Resize() | commands.Terminate() | commands.Migrate():
            yield from work_targets(state, command.allocation_id)
        case commands.Prioritize():
            for target in _pending_targets(state, command.request_id):
                yield target._replace(priority=command.priority)
        case commands.DelegateBudget():
            yield Target("agent_type", command.agent_type, None)
        case throttle.DrawRate() | throttle.AcquirePermit():
            caller = command.caller
            if not caller.allocation_id:
                yield Target("caller.agent_type", caller.agent_type, None, caller.priority)
        case _:
            yield from _management_targets(state, command)


def work_targets(state: State, subject_id: int) -> Iterator[Target]:
    """Yield the target for an allocation, request or reservation, unless it has ended for good."""
    owner = find_owner(state, subject_id)
    if owner is not None:
        yield Target("id", owner.agent_type, owner.pool(state))
    elif subject_id >= state.next_id:  # It could be issued to anyone before the command applies.
        yield Target("id")


def _pending_targets(state: State, request_id: int) -> Iterator[Target]:
    """Like `work_targets`, but a started member that shares the request's ID does not count."""
    if pending := state.queue.requests.get(request_id):
        yield Target("request_id", pending.queued.agent_type, pending.queued.terms.pool)
    elif request_id >= state.next_id:
        yield Target("request_id")


def node_target(state: State, node_id: str) -> Target:
    row = state.fleet.row(node_id)
    return Target("node_id", pool=state.fleet.pool(row) if row >= 0 else "")


def registered_pool(
    state: State, command: commands.RegisterNode | commands.MergeNode
) -> str | None:
    """Return the pool that a node has after a registration."""
    node_id = command.node_id
    existing = state.fleet.find(command.node_id)
    node = (
        node_layers.merge(existing, command) if isinstance(command, commands.MergeNode) else command
    )
    is_fixed = existing and (node_id in state.pools.assigned or node_id in state.pools.managed)
    if is_fixed or isinstance(node, Rejection):
        return node_target(state, node_id).pool
    return dict(node.attributes).get(POOL_ATTRIBUTE, "")


def _management_targets(state: State, command: Command) -> Iterator[Target]:
    match command:
        case commands.SetQuota():
            yield from _quota_targets(state, command.name, command.parent)
        case commands.AdjustSpending():
            yield Target("quota", command.quota, is_settings=True)
        case commands.DeleteQuota():
            yield Target("agent_type", command.name, is_settings=True)
        case commands.ApplyQuotas():
            changed = dict.fromkeys(node.name for node in command.nodes)
            for node in command.nodes:  # A changed parent is checked in its own turn.
                parent = None if node.parent in changed else node.parent
                yield from _quota_targets(state, node.name, parent)
            yield from (Target("deleted", name, is_settings=True) for name, _ in command.deleted)
        case throttle.SetRateLimit() if command.spec.own_account:
            yield Target("own_account")  # It exempts the quota from the provider's pauses.
        case throttle.SetRateLimit() | throttle.DeleteRateLimit() if throttle.quota_of(
            command.scope
        ):
            yield Target("quota", throttle.quota_of(command.scope), is_settings=True)
        case commands.RegisterNode():
            yield Target("attributes.pool", pool=dict(command.attributes).get(POOL_ATTRIBUTE, ""))
            if state.fleet.row(command.node_id) >= 0:
                yield node_target(state, command.node_id)
        case commands.MergeNode():
            yield from _merge_targets(state, command)
        case commands.Cordon() | commands.Uncordon() | commands.Drain() | commands.RemoveNode():
            yield node_target(state, command.node_id)
        case commands.MarkLost() | commands.MarkReturned() | commands.MeasureNode() | ReportCards():
            yield node_target(state, command.node_id)
        case pools.MoveNodes():
            yield Target("pool", pool=command.pool)
            yield from (node_target(state, node_id) for node_id in command.node_ids)
        case pools.ScalePool():
            yield Target("name", pool=command.name)
        case pools.AbandonOrder() | pools.ConfirmRemoval():
            ordered = state.pools.managed.get(command.node_id)
            yield Target("node_id", pool=ordered.pool if ordered else "")
        case _:
            yield Target("")


def _merge_targets(state: State, command: commands.MergeNode) -> Iterator[Target]:
    """Yield the node's pool before and after, and any pool that an overridden layer names."""
    for key, value in command.values + command.discovered:
        if key == f"attributes.{POOL_ATTRIBUTE}":
            yield Target(key, pool=value)
    if state.fleet.row(command.node_id) >= 0:
        yield node_target(state, command.node_id)
    yield Target("attributes.pool", pool=registered_pool(state, command))


def _quota_targets(state: State, name: str, parent: str | None) -> Iterator[Target]:
    if state.quotas.row(name) >= 0:
        yield Target("name", name, is_settings=True)
    if parent is not None:
        yield Target("parent", parent or "root")
