"""Keep a per-agent limit from overriding a stricter one above it."""

from collections.abc import Iterator

from raftalloc.core.access.quota_changes.tree import Tree
from raftalloc.core.model.quantities import format_quantity
from raftalloc.core.model.quotas.quota_spec import NO_COUNT_LIMIT, QuotaSpec


def must_nest(old: QuotaSpec, new: QuotaSpec) -> bool:
    """Return whether new limits apply beside the inherited ones. An exemption may be kept or lowered."""
    is_nested = old.nested_agent_limits or new.nested_agent_limits
    return bool(_limits(new)) and (is_nested or bool(_loosened(old, new)))


def check_agent_limits(after: Tree, name: str, old: QuotaSpec) -> Iterator[str]:
    new = after.spec(name)
    limits = _limits(new)
    loosened = _loosened(old, new)
    for kind in limits if loosened and not old.nested_agent_limits else loosened:
        for ancestor, limit in _inherited(after, name, kind):
            field = f"agent_limits.{kind}" if kind else "agent_allocations_max"
            amount = format_quantity(kind, limit) if kind else f"{limit} allocations"
            if limits[kind] > limit:
                yield f"{field}: quota {ancestor} allows each agent {amount}; set at most that on {name}"
            elif new.soft and not new.nested_agent_limits:
                yield f"{field}: a soft limit on {name} would lift that of {ancestor}; use strict enforcement"


def _inherited(tree: Tree, name: str, kind: str) -> Iterator[tuple[str, int]]:
    """Yield the strict limits that would apply to a quota without its own."""
    for ancestor in tree.ancestors(name):
        spec = tree.spec(ancestor)
        if (limit := _limits(spec).get(kind)) is not None:
            if not spec.soft:
                yield ancestor, limit
            if not spec.nested_agent_limits:
                return


def _loosened(old: QuotaSpec, new: QuotaSpec) -> list[str]:
    """Return the kinds whose limit is new, higher or no longer enforced."""
    before = {} if new.soft and not old.soft else _limits(old)
    return [kind for kind, limit in _limits(new).items() if limit > before.get(kind, -1)]


def _limits(spec: QuotaSpec) -> dict[str, int]:
    """Return the per-agent limits by kind. The empty kind is the number of allocations."""
    count = spec.agent_allocations_max
    return dict(spec.agent_limits) | ({} if count == NO_COUNT_LIMIT else {"": count})
