"""Relieve a bottleneck in a counterfactual run: add capacity, or raise a quota."""

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.core.decide.quotas import current_quota_node
from raftalloc.core.model.commands import ApplyQuotas, MergeNode, RegisterNode, SetQuota
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.scheduling import blockers
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Command
    from raftalloc.core.model.events import NodeRegistered
    from raftalloc.core.model.quantities import Vector
    from raftalloc.core.model.quotas.quota_spec import QuotaNode
    from raftalloc.core.model.scheduling.blockers import Blocker
    from raftalloc.core.state.root import State

CAPACITY_CAUSES: Final = (blockers.RESOURCE, blockers.POOL, blockers.DEDICATED_POOL)
QUOTA_CAUSES: Final = (blockers.QUOTA, blockers.AGENT_LIMIT, blockers.BORROWING)
NODES_MAX: Final = 1_000


class Relief:
    """An increase of one blocker's kind, in canonical units, for the whole of one run.

    Attributes:
        applied: How the increase was made, or empty if it has not been yet.
    """

    def __init__(self, blocker: Blocker, amount: int, like_node: str = "", nodes: int = 0) -> None:
        """Add capacity as copies of `like_node`. A quota's increase comes with `nodes` of them."""
        self.blocker = blocker
        self.amount = amount
        self._like_node = like_node
        self._extra_nodes = nodes if blocker.type in QUOTA_CAUSES else 0
        self.applied = ""

    def install_commands(self, state: State) -> list[Command]:
        """Return the commands that make the increase, once there is something to increase."""
        commands = [] if self.applied else self._increase(state)
        if self._extra_nodes and (template := state.fleet.find(self._like_node)):
            commands += [_copy(template, number + 1) for number in range(self._extra_nodes)]
            self._extra_nodes = 0
        return commands

    def _increase(self, state: State) -> list[Command]:
        if self.blocker.type in CAPACITY_CAUSES:
            template = self._find_template(state)
            return self._copy_node(template) if template else []
        quota = current_quota_node(state, self.blocker.name)
        raised = self._raise_quota(quota) if quota else None
        return [ApplyQuotas((raised,))] if raised and self.applied else []

    def preserve(self, command: Command) -> Command:
        """Rewrite a recorded quota change so that it keeps the increase."""
        if self.blocker.type in CAPACITY_CAUSES:
            return command
        if isinstance(command, ApplyQuotas):
            return replace(command, nodes=tuple(map(self._raise_quota, command.nodes)))
        is_limit = self.blocker.type == blockers.QUOTA
        if is_limit and isinstance(command, SetQuota) and command.name == self.blocker.name:
            return replace(command, limits=self._raise(command.limits))
        return command

    def _find_template(self, state: State) -> NodeRegistered | None:
        """Return the given node, or else that with the most of the kind in the pool or open to all."""
        fleet = state.fleet
        kind = self.blocker.kind
        if self._like_node:
            given = fleet.find(self._like_node)
            return given if given and kind in dict(given.capacity) else None
        is_open = fleet.access_mask(())
        rows = fleet.rows_in_order()
        if self.blocker.type == blockers.POOL:
            rows = [row for row in rows if fleet.pool(row) == self.blocker.name]
        nodes = [
            (bool(is_open[row]), dict(node.capacity)[kind], node)
            for row in rows
            if (node := fleet.registered[row]) and kind in dict(node.capacity)
        ]
        if not nodes:
            return None
        is_shared, _, template = max(nodes, key=lambda each: each[:2])
        if is_shared or self.blocker.type == blockers.POOL:
            return template
        outside = tuple(pair for pair in template.attributes if pair[0] != POOL_ATTRIBUTE)
        return replace(template, attributes=outside)

    def _copy_node(self, template: NodeRegistered) -> list[Command]:
        """Add copies of a node. The last has only the rest of the increase."""
        kind = self.blocker.kind
        size = dict(template.capacity)[kind]
        whole = (self.amount - 1) // size
        if whole >= NODES_MAX:
            problem = f"needs more than {NODES_MAX} nodes like {template.node_id}"
            raise InvalidRequest("increase", problem, "try a smaller increase")
        commands: list[Command] = []
        for number, amount in enumerate([size] * whole + [self.amount - size * whole], 1):
            count = amount // DEVICE_UNITS if kind == GPU else len(template.devices)
            capacity = tuple(sorted((dict(template.capacity) | {kind: amount}).items()))
            part = replace(template, capacity=capacity, devices=template.devices[:count])
            commands.append(_copy(part, number))
        copies = "1 copy" if len(commands) == 1 else f"{len(commands)} copies"
        self.applied = f"the {kind} is added as {copies} of {template.node_id}"
        return commands

    def _raise_quota(self, quota: QuotaNode) -> QuotaNode:
        if quota.name != self.blocker.name:
            return quota
        spec = quota.allowance
        if self.blocker.type == blockers.QUOTA:
            return replace(quota, limits=self._raise(quota.limits))
        if self.blocker.type == blockers.AGENT_LIMIT:
            return replace(
                quota, allowance=replace(spec, agent_limits=self._raise(spec.agent_limits))
            )
        nominal = tuple(sorted(({self.blocker.kind: 0} | dict(spec.nominal)).items()))
        return replace(quota, allowance=replace(spec, nominal=self._raise(nominal)))

    def _raise(self, amounts: Vector) -> Vector:
        kind = self.blocker.kind
        if kind in dict(amounts):
            self.applied = f"quota {self.blocker.name} keeps the increase through later changes"
        return tuple((name, amount + self.amount * (name == kind)) for name, amount in amounts)


class ProviderRelief(Relief):
    """An increase of one provider. A copy would not serve the requests that name it."""

    def __init__(self, blocker: Blocker, amount: int, provider: str) -> None:
        super().__init__(blocker, amount)
        self._provider = provider
        self._recorded: NodeRegistered | None = None

    def install_commands(self, state: State) -> list[Command]:
        found = None if self._recorded else state.fleet.find(self._provider)
        return [self._enlarge(found)] if found else []

    def preserve(self, command: Command) -> Command:
        """Rewrite a recorded registration so that it keeps the increase."""
        if not isinstance(command, RegisterNode | MergeNode) or command.node_id != self._provider:
            return command
        if isinstance(command, RegisterNode):
            return self._enlarge(node_layers.from_plain_command(command))
        merged = node_layers.merge(self._recorded, command)
        return command if isinstance(merged, Rejection) else self._enlarge(merged)

    def _enlarge(self, node: NodeRegistered) -> RegisterNode:
        self._recorded = node
        kind = self.blocker.kind
        capacity = dict(node.capacity)
        if kind in capacity:
            capacity[kind] += self.amount
            self.applied = f"the {kind} is added to {node.node_id}"
        return replace(
            _copy(node, 0),
            node_id=node.node_id,
            capacity=tuple(capacity.items()),
            static=node.static,
        )


def _copy(node: NodeRegistered, number: int) -> RegisterNode:
    return RegisterNode(
        f"(added {number})",
        node.provider,
        node.capacity,
        node.devices,
        node.attributes,
        static=True,
        taints=node.taints,
        soft_taints=node.soft_taints,
    )
