"""Define the resource kinds that a command introduces."""

from __future__ import annotations

from collections.abc import Generator, Iterable

from raftalloc.core.model import rejections
from raftalloc.core.model.events import (
    Event,
    KindDefined,
)
from raftalloc.core.model.quantities import KINDS_MAX
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.root import State

OPERATOR_HEADROOM = 16
"""The last kinds, which a scoped caller's quotas cannot take. A kind is never removed."""


def define_kinds(
    state: State, kinds: Iterable[str], field: str, *, is_scoped: bool = False
) -> Generator[Event, None, Rejection | None]:
    """Register new resource kinds, or return a rejection if there would be too many."""
    new = [kind for kind in kinds if state.kinds.column(kind) < 0]
    limit = KINDS_MAX
    if is_scoped and state.rules.operator_headroom:
        limit -= OPERATOR_HEADROOM
    if new and len(state.kinds) + len(new) > limit:
        return Rejection(rejections.LIMIT_REACHED, field, "kinds", (("limit", limit),))
    for kind in new:
        yield KindDefined(kind)
    return None
