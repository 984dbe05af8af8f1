"""Report the size of each table that rejects new entries when it is full."""

from typing import Final, NamedTuple

from raftalloc.core.model.cluster import access
from raftalloc.core.model.fleet.pools import POOLS_MAX
from raftalloc.core.model.quantities import KINDS_MAX
from raftalloc.core.model.scheduling.reservation_templates import TEMPLATES_MAX
from raftalloc.core.model.throttling.throttle import LIMITS_MAX
from raftalloc.core.state.quotas.tree import QUOTAS_MAX
from raftalloc.core.state.reservations.definitions import count_limited
from raftalloc.core.state.root import State
from raftalloc.core.state.unused_kinds import unused_kinds

NEARLY_FULL_PERCENT: Final = 90
"""Above the size at which quotas are collected early, so a table this full could not shrink."""


class TableSize(NamedTuple):
    """A table's size and limit, and the action that makes room in it."""

    name: str
    entries: int
    limit: int
    remedy: str


def table_sizes(state: State) -> list[TableSize]:
    """Return the bounded tables whose entries do not end by themselves."""
    kinds = len(state.kinds) - len(unused_kinds(state))
    return [
        TableSize("quotas", state.quotas.count(), QUOTAS_MAX, _quota_remedy(state)),
        TableSize("kinds", kinds, KINDS_MAX, "remove unneeded ones from nodes, quotas and prices"),
        TableSize("pools", len(state.pools.by_name), POOLS_MAX, "delete unused pools"),
        TableSize("rate_limits", state.throttle.limit_count, LIMITS_MAX, "delete unused limits"),
        TableSize("roles", len(state.access.roles), access.ROLES_MAX, "delete unused roles"),
        TableSize(
            "series_and_triggers",
            count_limited(state),
            TEMPLATES_MAX,
            "cancel unused recurring and triggered reservations",
        ),
        _principals(state),
    ]


def nearly_full_tables(state: State) -> list[TableSize]:
    """Return the tables that need the operator's attention."""
    sizes = table_sizes(state)
    return [size for size in sizes if 100 * size.entries >= NEARLY_FULL_PERCENT * size.limit]


def _quota_remedy(state: State) -> str:
    if 2 * state.quotas.implicit_count < state.quotas.count():
        return "delete unused quotas"
    return "give agents a shared type, or set a quota for the common prefix of their IDs"


def _principals(state: State) -> TableSize:
    tables = state.access
    count = len(tables.bindings)
    if tables.default_role != access.NO_ROLE:
        remedy = "run `raftalloc auth default-role none`, and unbind former principals"
    else:
        count -= tables.count_unbound()  # These make way for new principals.
        remedy = "unbind former principals"
    return TableSize("principals", count, access.PRINCIPALS_MAX, remedy)
