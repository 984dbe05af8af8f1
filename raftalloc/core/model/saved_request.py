"""What a live allocation was asked under, so that it can be placed anew: kept with it, and empty for most.

One nested record of Granted (`formats`): append fields with defaults, never rename or reorder.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, cast

from raftalloc.core.model.commands import BEST_FIT, Constraint
from raftalloc.core.model.nested import nested_of_text
from raftalloc.core.model.placement_spec import NO_TERMS, Terms
from raftalloc.core.model.quantities import Vector


@dataclass(frozen=True, slots=True)
class Wish:
    """Device models of the demand that was granted, conditions on the node, policy, and terms.

    Labels are not in these terms, since the allocation carries them; nor are alternatives, since one was chosen.
    """

    gpu_models: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    policy: int = BEST_FIT
    terms: Terms = NO_TERMS


NO_WISH: Final = Wish()


@dataclass(frozen=True, slots=True)
class Again:
    """What is kept of a request that is to be made again if it is preempted (`again`). wait_ms 0: it is not.

    One nested record of Granted (`formats`): append fields with defaults, never rename or reorder.
    """

    wait_ms: int = 0
    demand: Vector = ()
    gpu_models: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    policy: int = 0
    duration_ms: int = 0
    terms: Terms = NO_TERMS


NOT_AGAIN: Final = Again()


def wish_of(
    gpu_models: tuple[str, ...], constraints: tuple[Constraint, ...], policy: int, terms: Terms
) -> Wish:
    """The wish to keep with a grant."""
    if terms is not NO_TERMS and terms != NO_TERMS:
        terms = replace(terms, labels=(), alternatives=())
    elif not gpu_models and not constraints and policy == BEST_FIT:
        return NO_WISH
    return Wish(gpu_models, constraints, policy, terms)


def wish_of_text(text: str) -> Wish:
    """A wish as the table of leases keeps it: one interned text."""
    return cast("Wish", nested_of_text(Wish, text))
