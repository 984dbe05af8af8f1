"""Tell a caller that its change leaves a quota without any model that all its lists allow."""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from raftalloc.core import work
from raftalloc.core.access.scope import Scope
from raftalloc.core.model.quotas.model_lists import ModelList, matches_any
from raftalloc.core.state.root import State
from raftalloc.core.throttle.allowed_models import find_lists

_WILDCARD: Final = re.compile(r"[*?\[\]]")


def find_nested_lists(state: State) -> dict[str, list[ModelList]]:
    """Return the lists that bind each quota that has its own and another above, nearest first."""
    names = (state.quotas.names[row] for row in work.counted(list(state.quotas.model_lists), 5))
    return {name: lists for name in names if len(lists := find_lists(state, name)) > 1}


def describe_empty_lists(
    state: State, before: dict[str, list[ModelList]], scope: Scope
) -> Iterator[str]:
    """Yield a warning for each visible quota whose lists have changed, and now allow no model."""
    for name, lists in find_nested_lists(state).items():
        if lists == before.get(name) or not scope.covers(state, name):
            continue
        if not may_share_a_model([patterns for _, patterns in lists]):
            named = "; ".join(f"{quota}: {', '.join(patterns)}" for quota, patterns in lists)
            yield (
                f"this change leaves quota {name} no model to call, because a model must be on "
                f"its list and on each list above ({named})"
            )


def may_share_a_model(lists: Sequence[Sequence[str]]) -> bool:
    """Return False only if no name is on all lists. Of a pattern, only the fixed start and end count."""
    names = (each for patterns in lists for each in patterns)
    if any(all(matches_any(name, work.counted(each, 5)) for each in lists) for name in names):
        return True
    shapes = {("", "")}
    for patterns in lists:
        parts = [each for each in map(_WILDCARD.split, patterns) if len(each) > 1]
        shapes = {
            (max(start, first, key=len), max(end, last, key=len))
            for start, end in shapes
            for first, *_, last in work.counted(parts, 1)
            if (start.startswith(first) or first.startswith(start))
            and (end.endswith(last) or last.endswith(end))
        }
    return bool(shapes)
