"""The shape and usage of the quota tree, as used for fair-share ordering.

`root` does not compete, and `default` is transparent: its children compete directly with the
top-level quotas. With the rule `nominal_first`, a nominal quota of its own makes it an ordinary group.
"""

from collections.abc import Iterator

from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.state.quotas.shares import Share, max_share
from raftalloc.core.state.quotas.usage_history import Amounts
from raftalloc.core.state.root import State

ROOT_ROW, DEFAULT_ROW = 0, 1
"""Every quota tree begins with these, and neither can be deleted."""


def top_rows(state: State) -> tuple[int, ...]:
    """Return the quotas that do not compete: `root`, and usually `default`."""
    lending = state.quotas.lending
    is_configured = DEFAULT_ROW in lending.configured_rows and state.rules.nominal_first
    if is_configured and lending.nominal[DEFAULT_ROW].max() > 0:
        return (ROOT_ROW,)
    return ROOT_ROW, DEFAULT_ROW


def ranking_path(state: State, row: int) -> Iterator[int]:
    """Yield the quotas that determine a rank, from `row` up to the top level."""
    top = top_rows(state)
    if row in top:
        yield row
        return
    for ancestor in state.quotas.chain(row):
        if ancestor not in top:
            yield ancestor


def member_rows(state: State, row: int) -> Iterator[int]:
    """Yield a quota's children, replacing `default` with its own children."""
    top = top_rows(state)
    for child in state.quotas.child_rows.get(row, ()):
        if child in top:
            yield from state.quotas.child_rows.get(child, ())
        else:
            yield child


def is_flat(state: State) -> bool:
    """Return whether the tree has no groups, so that one level of shares decides."""
    child_rows = state.quotas.child_rows
    return len(child_rows) == 1 + (DEFAULT_ROW in child_rows and DEFAULT_ROW in top_rows(state))


def is_group(state: State, row: int) -> bool:
    """Return whether a quota has children and competes."""
    return row in state.quotas.child_rows and row not in top_rows(state)


def current_usage(state: State, row: int) -> Amounts:
    """Return a subtree's usage by kind, including amounts held by open reservations."""
    taken = state.quotas.used[row] + state.quotas.held[row]
    derived = state.kinds.derived  # They are already counted under other kinds.
    return {kind: taken.item(kind) for kind in taken.nonzero()[0].tolist() if kind not in derived}


def historical_usage(state: State, row: int) -> tuple[Amounts, int]:
    """Return a subtree's historical usage for ordering, and its scale per canonical unit.

    Fall back to current usage if history is disabled.
    """
    history = state.quotas.history
    if not history.enabled:
        return current_usage(state, row), 1
    at_ms = history.next_sample_ms()
    return _scaled_usage(state, row, at_ms), history.weight(at_ms)


def _scaled_usage(state: State, row: int, at_ms: int) -> Amounts:
    used = state.quotas.history.scaled_usage(row, current_usage(state, row), at_ms)
    for column in state.kinds.derived:
        used.pop(column, None)
    return used


def average_usage(state: State, row: int) -> Amounts:
    """Return a subtree's average usage up to now, in canonical units rounded down."""
    history = state.quotas.history
    weight = history.weight(state.now_ms)
    used = _scaled_usage(state, row, state.now_ms) if weight else {}
    return {kind: amount // weight for kind, amount in used.items()}


def blended_usage(state: State, row: int) -> Amounts:
    """Return current plus `past_weight` times historical usage, scaled by `usage_scale`."""
    history_weight = state.queue.settings.past_weight
    if not history_weight or not state.quotas.history.enabled:
        return current_usage(state, row)
    used, unit = historical_usage(state, row)
    held = current_usage(state, row)
    return {
        kind: held.get(kind, 0) * unit * WEIGHT_ONE + history_weight * used[kind] for kind in used
    }


def usage_scale(state: State) -> int:
    """Return the value of one canonical unit in `blended_usage`."""
    history = state.quotas.history
    if not state.queue.settings.past_weight or not history.enabled:
        return 1
    return WEIGHT_ONE * history.weight(history.next_sample_ms())


def blended_unit(state: State) -> int:
    """Return the `blended_usage` of holding one canonical unit for ever."""
    scale = usage_scale(state)
    return (
        1 if scale == 1 else scale // WEIGHT_ONE * (WEIGHT_ONE + state.queue.settings.past_weight)
    )


def dominant_share(state: State, amounts: Amounts, weight: int, scale: int) -> Share:
    """Return the largest fleet fraction of `amounts / scale` over `weight` (thousandths)."""
    totals = state.fleet.totals
    # A kind with no capacity left in the fleet counts as fully used.
    return max_share(
        (amount * WEIGHT_ONE, (totals[kind] * scale or amount) * weight)
        for kind, amount in amounts.items()
    )
