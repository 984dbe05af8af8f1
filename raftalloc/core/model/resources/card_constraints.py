"""Test a constraint on `gpu.memory_gb` against each card of a node: the rule `constrained_cards`."""

from collections.abc import Mapping, Sequence

from raftalloc.core.model.commands import IN, Constraint
from raftalloc.core.model.resources.card_memory import MEMORY_ATTRIBUTE
from raftalloc.core.model.scheduling.constraints import satisfies

Constraints = tuple[Constraint, ...]


def size_constraints(constraints: Sequence[Constraint]) -> Constraints:
    return tuple(each for each in constraints if each.key == MEMORY_ATTRIBUTE)


def node_satisfies(
    attributes: dict[str, str], sizes: Sequence[str], constraints: Constraints
) -> bool:
    """Return whether a node matches, either as described or with the size of one of its cards."""
    if satisfies(attributes, constraints):
        return True
    return any(
        satisfies({**attributes, MEMORY_ATTRIBUTE: size}, constraints)
        for size in dict.fromkeys(sizes)
    )


def card_satisfies(
    attributes: Mapping[str, str], size: str, constraints: Constraints, *, has_models: bool
) -> bool:
    """Return whether a card has an acceptable size.

    Args:
        attributes: Those of the card's node.
        size: The card's GB. If it is empty, the node's attribute decides.
        constraints: The constraints on GPU memory.
        has_models: Whether the request names GPU models. They then choose among the cards of a node whose
            attribute is a listed value. Stored requests select a mixed node's larger cards in this way.
    """
    if not size:
        return satisfies(dict(attributes), constraints)
    node_value = attributes.get(MEMORY_ATTRIBUTE)
    return all(
        satisfies({MEMORY_ATTRIBUTE: size}, (each,))
        or (has_models and each.operator == IN and node_value in each.values)
        for each in constraints
    )
