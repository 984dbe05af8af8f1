"""Turn GPU memory into models and shares, where the cluster cannot place it by itself.

That applies to a `gpu.memory_gb` constraint, which the cluster tests for a whole node, and to a size
before rules version 6. `for_older_rules` makes such a size one whole card with a constraint, which is safe
to submit as it is, and records it in a label. `resolve` then makes one alternative for each size of card.

The result tells a node's cards apart only by model, so cards of one model count as the smallest.
"""

from __future__ import annotations

import copy
import math
import operator
from fractions import Fraction
from itertools import zip_longest
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.gpu_cards import MEMORY_ATTRIBUTE, card_sizes
from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.api.v1.types_pb2 import Constraint, Terms
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, format_quantity, unit_scale
from raftalloc.errors import InvalidRequest
from raftalloc.values.numbers import parse_number

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftalloc.api.v1.fleet_pb2 import Node
    from raftalloc.api.v1.reservations_pb2 import ReserveRequest

    Demand = AllocateRequest | ReserveRequest | Terms.GangRole

_SIZE_LABEL: Final = "gpu.memory_mib"
_ALTERNATIVES_MAX: Final = 4
_VALUES_MAX: Final = 64
_COMPARISONS: Final = {
    Constraint.OPERATOR_GT: operator.gt,
    Constraint.OPERATOR_GE: operator.ge,
    Constraint.OPERATOR_LT: operator.lt,
    Constraint.OPERATOR_LE: operator.le,
}


def for_older_rules(original: AllocateRequest) -> AllocateRequest:
    """Return a copy of a request for a size that does without the field `gpu_memory_mib`."""
    mib = original.gpu_memory_mib
    if original.resources.get(GPU, DEVICE_UNITS) != DEVICE_UNITS:
        problem = "cannot be combined with a share or a number of GPUs"
        raise InvalidRequest("gpu_memory_mib", problem, "omit gpu from resources")
    request = copy.copy(original)
    request.gpu_memory_mib = 0
    request.resources[GPU] = DEVICE_UNITS
    request.terms.labels[_SIZE_LABEL] = str(mib)
    gigabytes = format_quantity("memory", mib)
    request.constraints.add(
        key=MEMORY_ATTRIBUTE, operator=Constraint.OPERATOR_GE, values=[gigabytes]
    )
    return request


def _labelled_size(request: AllocateRequest) -> int:
    """Return the MiB of GPU memory that `for_older_rules` recorded, or 0."""
    text = request.terms.labels.get(_SIZE_LABEL, "")
    return int(text) if text.isdecimal() and len(text) < 19 else 0


def names_memory(demand: Demand) -> bool:
    """Return whether a demand has a size, or a constraint on the memory of its GPUs."""
    return has_size(demand) or constrains_memory(demand)


def has_size(demand: Demand) -> bool:
    return isinstance(demand, AllocateRequest) and demand.gpu_memory_mib > 0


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


def may_match(node: Node, constraints: Iterable[Constraint], pool: str = "") -> bool:
    """Check the pool and required values. Other rules may still exclude the node."""
    attributes = {"node_id": node.node_id, **node.attributes}
    return pool in ("", attributes.get("pool")) and all(
        attributes.get(each.key) in each.values
        for each in constraints
        if each.operator == Constraint.OPERATOR_IN
    )


def resolve(demand: Demand, nodes: Sequence[Node]) -> None:
    """Rewrite a demand in place for the cards of `nodes`, which are all that have GPUs.

    A node without an ID stands for the template of its pool.
    """
    if not isinstance(demand, AllocateRequest):
        _select_cards(demand, nodes)
        return
    terms = demand.terms
    for role in terms.roles:
        _select_cards(role, nodes, terms.pool)
    mib = _labelled_size(demand)
    # Constraints apply to every alternative, but a size belongs only to the main demand.
    is_size_only = bool(mib) and len(_memory_constraints(demand)) == 1
    spares_alternatives = is_size_only and bool(terms.alternatives)
    sizes = _select_cards(
        demand, nodes, terms.pool, always=bool(mib), spares_alternatives=spares_alternatives
    )
    if mib and sizes:
        _split_by_size(demand, Fraction(mib, unit_scale("memory")), sizes)
    elif spares_alternatives:
        _skip_main_demand(demand)


def describe_shortage(request: AllocateRequest, nodes: Sequence[Node]) -> tuple[str, str] | None:
    """Return a message and a remedy if no card is known to have the requested size."""
    mib = _labelled_size(request)
    others = [each for each in request.constraints if each.key != MEMORY_ATTRIBUTE]
    matching = [node for node in nodes if may_match(node, others, request.terms.pool)]
    largest = max((size for node in matching for size in card_sizes(node)), key=float, default="")
    if not mib:
        return None
    if float(largest or 0) * unit_scale("memory") >= mib:
        if _survey(matching, _memory_constraints(request), set()).sizes:
            return None
        return (
            "each GPU of that size has the same model name as a smaller one on its node",
            "register the node's devices with a different model name for each size",
        )
    message = f"no GPU is known to have {format_quantity('memory', mib)} GB of memory"
    if largest:
        return f"{message}; the largest has {largest} GB", "request less, or whole GPUs"
    return message, f"register a node with GPUs and the attribute {MEMORY_ATTRIBUTE}"


def _select_cards(
    demand: Demand,
    nodes: Sequence[Node],
    pool: str = "",
    *,
    always: bool = False,
    spares_alternatives: bool = False,
) -> dict[str, Fraction]:
    """Replace the memory constraints with GPU models, and return each model's smallest size.

    The demand is unchanged if no card suits it. Unless `always` is set, it is also unchanged if each
    node's attribute gives the answer for all its cards, so that the cluster can check it by itself.
    """
    bounds = _memory_constraints(demand)
    others = [each for each in demand.constraints if each.key != MEMORY_ATTRIBUTE]
    nodes = [node for node in nodes if may_match(node, others, pool)]
    is_mixed = any(_is_mixed(node, bounds) for node in nodes)
    if not (bounds and GPU in demand.resources and (always or is_mixed)):
        return {}
    sizes, values = _survey(nodes, bounds, set(map(_fold, demand.gpu_models)))
    if not sizes:
        return {}
    del demand.constraints[:]
    demand.constraints.extend(others)
    demand.gpu_models[:] = sorted(sizes)
    if not spares_alternatives:
        # This keeps the list below short, and excludes a node of another size that joins during a wait.
        demand.constraints.add(
            key=MEMORY_ATTRIBUTE, operator=Constraint.OPERATOR_IN, values=sorted(values)
        )
        nodes = [node for node in nodes if _memory_value(node) in values]
        for each in demand.terms.alternatives if isinstance(demand, AllocateRequest) else ():
            if GPU in each.resources and not each.gpu_models:
                each.gpu_models[:] = sorted(sizes)
    models = set(map(_fold, sizes))
    excluded = [node for node in nodes if _refused_models(node, bounds) & models]
    _exclude(demand, "node_id", [node.node_id for node in excluded if node.node_id])
    _exclude(demand, "pool", [node.attributes["pool"] for node in excluded if not node.node_id])
    return sizes


def _exclude(demand: Demand, key: str, names: Sequence[str]) -> None:
    for start in range(0, len(names), _VALUES_MAX):
        values = names[start : start + _VALUES_MAX]
        demand.constraints.add(key=key, operator=Constraint.OPERATOR_NOT_IN, values=values)


class _Survey(NamedTuple):
    """The cards that suit a demand.

    Attributes:
        sizes: The smallest suitable size of each model, in every spelling, as rules 1 compare case.
        values: The `gpu.memory_gb` values of the nodes that have such a card.
    """

    sizes: dict[str, Fraction]
    values: set[str]


def _survey(nodes: Sequence[Node], bounds: Sequence[Constraint], allowed: set[str]) -> _Survey:
    smallest: dict[str, Fraction] = {}
    spellings = set()
    values = set()
    for node in nodes:
        refused = _refused_models(node, bounds)
        for device, size in zip(node.devices, card_sizes(node), strict=False):
            model = _fold(device.model)
            if model not in refused and (not allowed or model in allowed):
                smallest[model] = min(Fraction(size), smallest.get(model, Fraction(size)))
                spellings.add(device.model)
                values.add(_memory_value(node))
    return _Survey({each: smallest[_fold(each)] for each in spellings}, values)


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


def _memory_constraints(demand: Demand) -> list[Constraint]:
    return [each for each in demand.constraints if each.key == MEMORY_ATTRIBUTE]


def _skip_main_demand(request: AllocateRequest) -> None:
    """Replace a size that no card has with the first alternative."""
    first = request.terms.alternatives.pop(0)
    request.resources.clear()
    request.resources.update(first.resources)
    request.gpu_models[:] = first.gpu_models
    request.constraints.remove(*_memory_constraints(request))
    del request.terms.labels[_SIZE_LABEL]


def _split_by_size(request: AllocateRequest, size: Fraction, cards: dict[str, Fraction]) -> None:
    """Ask for a share of each size of card, smallest first, to keep the large ones free."""
    fallbacks = list(request.terms.alternatives)
    has_one_demand = request.terms.roles or request.reservation_id or request.reservation
    count = 1 if has_one_demand else max(1, 1 + _ALTERNATIVES_MAX - len(fallbacks))
    steps = sorted(set(cards.values()))[:count]  # Larger cards count as the last step.
    choices = [
        Terms.Alternative(
            resources={**request.resources, GPU: math.ceil(DEVICE_UNITS * size / step)},
            gpu_models=sorted(model for model in cards if min(cards[model], steps[-1]) == step),
        )
        for step in steps
    ]
    request.resources[GPU] = choices[0].resources[GPU]
    request.gpu_models[:] = choices[0].gpu_models
    del request.terms.alternatives[:]
    request.terms.alternatives.extend([*choices[1:], *fallbacks])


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
