"""Apply a `gpu.memory_gb` constraint to each card, although the cluster tests it for a whole node.

If a node's cards differ in size, the client lists the fleet and replaces the constraint with the models
that satisfy it. A node's cards are told apart only by model, so cards of one model count as the smallest.
"""

from __future__ import annotations

import asyncio
import copy
import operator
from contextlib import suppress
from fractions import Fraction
from itertools import zip_longest
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from raftalloc.api.gpu_cards import MEMORY_ATTRIBUTE, card_sizes
from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.api.v1.fleet_pb2 import Node
from raftalloc.api.v1.pools_pb2 import ListPoolsRequest, ListPoolsResponse
from raftalloc.api.v1.types_pb2 import Constraint
from raftalloc.client.rpc.timers import check_timeout, loop_time
from raftalloc.core.model.quantities import GPU
from raftalloc.errors import Forbidden, InvalidRequest, Unavailable
from raftalloc.values.numbers import parse_number

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Sequence

    from raftalloc.api.v1.reservations_pb2 import ReserveRequest
    from raftalloc.api.v1.types_pb2 import Rejection, Terms
    from raftalloc.client.rpc.retry import Caller

    Demand = AllocateRequest | ReserveRequest | Terms.GangRole

Request = TypeVar("Request", bound="AllocateRequest | ReserveRequest")

_SMALL_FLEET: Final = 100
_REUSE_S: Final = 10.0
"""How long the listing of a larger fleet is reused, because it costs far more than a request."""
_LIST_POOLS: Final = "/raftalloc.api.v1.Pools/ListPools"
_VALUES_MAX: Final = 64
_COMPARISONS: Final = {
    Constraint.OPERATOR_GT: operator.gt,
    Constraint.OPERATOR_GE: operator.ge,
    Constraint.OPERATOR_LT: operator.lt,
    Constraint.OPERATOR_LE: operator.le,
}


class GpuNodes:
    """Resolves requests against the fleet's GPU nodes. Concurrent requests share a listing."""

    def __init__(self, caller: Caller, list_nodes: Callable[[], AsyncIterator[Node]]) -> None:
        self._caller = caller
        self._list_nodes = list_nodes
        self._nodes: list[Node] = []
        self._valid_until = 0.0
        self._listings_started = 0
        self._listings_done = 0
        self._listing = asyncio.Lock()

    async def resolve(self, request: Request, timeout: float | None = None) -> Request:
        """Return the request to send, which is a copy if it has a constraint to convert."""
        if not constrains_memory(request) or _must_repeat_exactly(request):
            return request
        seconds = self._caller.timeout if timeout is None else check_timeout(timeout)
        try:
            async with asyncio.timeout(seconds):
                await self._refresh()
        except TimeoutError:
            message = self._caller.with_remedy("timed out before the request was sent")
            raise Unavailable(message) from None
        resolved = copy.copy(request)
        pool = ""
        if isinstance(resolved, AllocateRequest):
            pool = resolved.terms.pool
            for role in resolved.terms.roles:
                _select_cards(role, self._nodes, pool)
        _select_cards(resolved, self._nodes, pool)
        return resolved

    async def _refresh(self) -> None:
        started_before = self._listings_started
        async with self._listing:
            if self._listings_done > started_before or loop_time() < self._valid_until:
                return
            self._listings_started += 1
            nodes = []
            with suppress(Forbidden):
                nodes = [node async for node in self._list_nodes()]
                nodes += await self._list_templates()
            self._nodes = [node for node in nodes if node.devices]
            self._listings_done = self._listings_started
            self._valid_until = loop_time() + _REUSE_S if len(nodes) > _SMALL_FLEET else 0.0

    async def _list_templates(self) -> list[Node]:
        """Return a node without an ID for each elastic pool, so that a request can make it grow."""
        response = await self._caller.read(_LIST_POOLS, ListPoolsRequest(), ListPoolsResponse)
        templates = []
        for spec in (pool.spec for pool in response.pools):
            node = Node(attributes={**spec.elastic.attributes, "pool": spec.name})
            for model in spec.elastic.devices:
                node.devices.add(model=model)
            templates.append(node)
        return templates


def constrains_memory(demand: Demand) -> bool:
    """Return whether a demand or one of its roles has GPUs and a constraint on their memory."""
    if (
        isinstance(demand, AllocateRequest)
        and demand.gang
        and any(map(constrains_memory, demand.terms.roles))
    ):
        return True
    return GPU in demand.resources and any(
        each.key == MEMORY_ATTRIBUTE for each in demand.constraints
    )


def reword_rejection(request: AllocateRequest, rejection: Rejection) -> None:
    """Blame the GPUs that the caller asked for, instead of the models that stand for its constraint."""
    blames_models = (rejection.code, rejection.field) == ("NO_CAPACITY", "gpu_models")
    if blames_models and not request.gpu_models:
        rejection.field = "resources.gpu"
        rejection.remedy = "set `wait` to queue the request; otherwise request less"


def may_match(node: Node, constraints: Iterable[Constraint], pool: str = "") -> bool:
    """Check the pool and required values. Other rules may still exclude the node."""
    attributes = {"node_id": node.node_id, **node.attributes}
    return pool in ("", attributes.get("pool")) and all(
        attributes.get(each.key) in each.values
        for each in constraints
        if each.operator == Constraint.OPERATOR_IN
    )


def _must_repeat_exactly(request: AllocateRequest | ReserveRequest) -> bool:
    """Return whether a request has a key and no size. Its retry must not depend on the fleet."""
    has_size = isinstance(request, AllocateRequest) and request.gpu_memory_mib > 0
    return bool(request.idempotency.key) and not has_size


def _select_cards(demand: Demand, nodes: Sequence[Node], pool: str) -> None:
    """Replace the memory constraints with GPU models. A node without an ID is its pool's template.

    The demand is unchanged if no card suits it. It is also unchanged if each node's attribute gives the
    answer for all its cards, so that the cluster can check it by itself.
    """
    bounds = [each for each in demand.constraints if each.key == MEMORY_ATTRIBUTE]
    others = [each for each in demand.constraints if each.key != MEMORY_ATTRIBUTE]
    nodes = [node for node in nodes if may_match(node, others, pool)]
    is_mixed = any(_is_mixed(node, bounds) for node in nodes)
    if not (bounds and GPU in demand.resources and is_mixed):
        return
    models, values = _survey(nodes, bounds, set(map(_fold, demand.gpu_models)))
    if not models:
        return
    del demand.constraints[:]
    demand.constraints.extend(others)
    demand.gpu_models[:] = sorted(models)
    for each in demand.terms.alternatives if isinstance(demand, AllocateRequest) else ():
        if GPU in each.resources and not each.gpu_models:
            each.gpu_models[:] = sorted(models)
    # This keeps the list below short, and excludes a node of another size that joins during a wait.
    demand.constraints.add(
        key=MEMORY_ATTRIBUTE, operator=Constraint.OPERATOR_IN, values=sorted(values)
    )
    nodes = [node for node in nodes if _memory_value(node) in values]
    folded = set(map(_fold, models))
    excluded = [node for node in nodes if _refused_models(node, bounds) & folded]
    _exclude(demand, "node_id", [node.node_id for node in excluded if node.node_id])
    _exclude(demand, "pool", [node.attributes["pool"] for node in excluded if not node.node_id])


def _exclude(demand: Demand, key: str, names: Sequence[str]) -> None:
    for start in range(0, len(names), _VALUES_MAX):
        values = names[start : start + _VALUES_MAX]
        demand.constraints.add(key=key, operator=Constraint.OPERATOR_NOT_IN, values=values)


class _Survey(NamedTuple):
    """The models of the cards that suit a demand, and the `gpu.memory_gb` values of their nodes."""

    models: set[str]
    values: set[str]


def _survey(nodes: Sequence[Node], bounds: Sequence[Constraint], allowed: set[str]) -> _Survey:
    found = _Survey(set(), set())
    for node in nodes:
        refused = _refused_models(node, bounds)
        for device in node.devices:
            model = _fold(device.model)
            if model not in refused and (not allowed or model in allowed):
                found.models.add(device.model)
                found.values.add(_memory_value(node))
    return found


def _refused_models(node: Node, bounds: Sequence[Constraint]) -> set[str]:
    """Return the node's models that have a card which is unsuitable or of unknown size."""
    cards = zip_longest(
        (_fold(each.model) for each in node.devices), card_sizes(node), fillvalue=""
    )
    return {model for model, size in cards if not (size and _satisfies(size, bounds))}


def _is_mixed(node: Node, bounds: Sequence[Constraint]) -> bool:
    sizes = set(card_sizes(node))
    value = _memory_value(node)
    if sizes <= {value}:
        return False
    return value not in sizes or len({_satisfies(size, bounds) for size in sizes}) > 1


def _memory_value(node: Node) -> str:
    return node.attributes.get(MEMORY_ATTRIBUTE, "")


def _fold(model: str) -> str:
    """Fold only ASCII letters, as the cluster does when it compares models."""
    return model.encode().lower().decode()


def _satisfies(size: str, constraints: Iterable[Constraint]) -> bool:
    return all(_matches(size, each) for each in constraints)


def _matches(size: str, constraint: Constraint) -> bool:
    if compare := _COMPARISONS.get(constraint.operator):
        if len(constraint.values) != 1:
            raise InvalidRequest("constraints", "a comparison takes one value")
        return bool(
            compare(Fraction(size), parse_number(constraint.values[0], field="constraints"))
        )
    if constraint.operator in (Constraint.OPERATOR_IN, Constraint.OPERATOR_NOT_IN):
        return (size in constraint.values) == (constraint.operator == Constraint.OPERATOR_IN)
    return constraint.operator == Constraint.OPERATOR_EXISTS
