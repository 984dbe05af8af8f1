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


def define_kinds(
    state: State, kinds: Iterable[str], field: str
) -> Generator[Event, None, Rejection | None]:
    """Register new resource kinds, or return a rejection if there would be too many."""
    new = [kind for kind in kinds if state.kinds.column(kind) < 0]
    if len(state.kinds) + len(new) > KINDS_MAX:
        return Rejection(rejections.LIMIT_REACHED, field, "kinds", (("limit", KINDS_MAX),))
    for kind in new:
        yield KindDefined(kind)
    return None
