"""Request parameters saved with an allocation so that it can be placed or queued again.

Storage format, nested in `Granted`: append fields with defaults; never rename or reorder them.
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
    """The placement requirements of a granted demand. Most allocations have none.

    `terms` omits labels, which the allocation stores itself, and alternatives, since one has been
    chosen.
    """

    gpu_models: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    policy: int = BEST_FIT
    terms: Terms = NO_TERMS


NO_WISH: Final = Wish()


@dataclass(frozen=True, slots=True)
class Again:
    """The request to resubmit after preemption. A `wait_ms` of 0 disables requeueing."""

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
    """Build the record to save with a grant, reusing `NO_SAVED_REQUEST` for the defaults."""
    if terms is not NO_TERMS and terms != NO_TERMS:
        terms = replace(terms, labels=(), alternatives=())
    elif not gpu_models and not constraints and policy == BEST_FIT:
        return NO_WISH
    return Wish(gpu_models, constraints, policy, terms)


def wish_of_text(text: str) -> Wish:
    """Decode the interned string stored in the allocation table."""
    return cast("Wish", nested_of_text(Wish, text))
