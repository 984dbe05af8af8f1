"""Define the resource kinds that a command introduces."""

from collections.abc import Generator, Iterable

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.events import (
    Event,
    KindDefined,
)
from raftalloc.core.model.quantities import KINDS_MAX, PROVIDER
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.resources.custom_kinds import (
    has_open_scope,
    is_cache_subtype,
    is_custom_kind,
)
from raftalloc.core.model.resources.sum_kinds import sum_kind_of
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.root import State
from raftalloc.core.state.unused_kinds import is_unsupplied, unused_kinds

OPERATOR_HEADROOM = 16
"""The last kinds, which a scoped caller's quotas cannot take."""


def can_have_either_scope(state: State, kind: str) -> bool:
    """Return whether nodes and providers may both be the first to offer a kind."""
    return has_open_scope(kind) if state.rules.shared_caches else is_custom_kind(kind)


def define_kinds(
    state: State,
    kinds: Iterable[str],
    field: str,
    *,
    is_scoped: bool = False,
    offered_by: int | None = None,
) -> Generator[Event, None, Rejection | None]:
    """Register new resource kinds, or return a rejection if there would be too many.

    `offered_by` is the scope of the supplier that has these kinds. Only a supplier defines a custom one.
    At the limit, a new kind replaces one that is unused.
    """
    kinds = list(kinds)
    new = []
    moved = []  # Kinds that the other sort of supplier has offered.
    for kind in kinds:
        if state.kinds.column(kind) >= 0:
            if can_have_either_scope(state, kind) and offered_by not in (
                None,
                state.kinds.scope(kind),
            ):
                moved.append(kind)
        elif offered_by is None and is_custom_kind(kind):
            return Rejection(rejections.UNKNOWN_KIND, f"{field}.{kind}", kind)
        else:
            new.append(kind)
    limit = KINDS_MAX
    if is_scoped and state.rules.operator_headroom:
        limit -= OPERATOR_HEADROOM
    excess = len(state.kinds) + len(new) - limit if new else 0
    unused = unused_kinds(state) if state.rules.reused_kinds and (moved or excess > 0) else []
    for kind in moved:
        # A quota or a price can name a cache before its first registration.
        if kind not in unused and not (is_cache_subtype(kind) and is_unsupplied(state, kind)):
            return Rejection(rejections.WRONG_SCOPE, f"{field}.{kind}", kind)
    spare = [kind for kind in unused if kind not in kinds]
    if excess > len(spare):
        return Rejection(rejections.LIMIT_REACHED, field, "kinds", (("limit", limit),))
    replaced = dict(zip((*moved, *new), (*moved, *spare), strict=False))
    for kind in (*moved, *new):
        is_provided = offered_by == PROVIDER and can_have_either_scope(state, kind)
        yield KindDefined(kind, is_provided, replaces=replaced.get(kind, ""))
    if new:
        yield from define_sums(state)
    return None


def define_sums(state: State) -> Generator[Event]:
    """Define the sum of each limited kind that has a subtype, so that the limit can cover it."""
    quotas = state.quotas
    for column in list(state.budgets.covered_columns):
        total = sum_kind_of(state.kinds.names[column])
        if state.kinds.column(total) >= 0 or len(state.kinds) >= KINDS_MAX:
            continue
        work.spend(5 + len(quotas.agent_usage.limits) + len(quotas.names) // 100)
        has_agent_limit = any(column in each for each in quotas.agent_usage.limits.values())
        if has_agent_limit or quotas.limit[:, column].min() != NO_LIMIT:
            yield KindDefined(total)
