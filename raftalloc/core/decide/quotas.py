"""Set and delete quotas, singly or in an atomic batch.

A batch validates the resulting tree before its first event: versions match, parents exist, there
are no cycles, size and depth are bounded, and deleted quotas are unused. Quotas are then set from
the root down, so every intermediate tree is connected. Unchanged quotas emit no event.

A quota's `allowance` is its spec: the settings beyond limits and weight, such as its nominal quota
and its adjustments. `ROOT` and `DEFAULT` are built in.

A quota's version is the log index of its last change, or 0 if none was recorded. A batch gives the
version that it expects, or `ANY_VERSION`. *Configured* values are those before any adjustment. A
`QuotaNode` is the whole configuration of one quota.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.quota_changes import review
from raftalloc.core.access.quota_changes.tree import QuotaCommand
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.kinds import define_kinds, define_sums
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import WEIGHT_ONE, ApplyQuotas, DeleteQuota, SetQuota
from raftalloc.core.model.events import QuotaDeleted, QuotaSet
from raftalloc.core.model.quantities import FLEET_AMOUNT_MAX
from raftalloc.core.model.quotas.adjustments import (
    REPLACED,
    RULES_MAX,
    Adjustment,
    AdjustmentEnded,
    ConfiguredValues,
)
from raftalloc.core.model.quotas.quota_spec import (
    ANY_VERSION,
    NO_QUOTA_SPEC,
    SAME_WEIGHT,
    QuotaNode,
)
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.quota import adjustment
from raftalloc.core.quota.count_limit import check_quota_count
from raftalloc.core.quota.earlier_spending import open_budgets
from raftalloc.core.state.fleet.matrix import exact_sum
from raftalloc.core.state.quotas.tree import DEFAULT, QUOTA_DEPTH_MAX, ROOT
from raftalloc.core.state.root import State


@dataclass(slots=True)
class _ProposedTree:
    """The parent of each quota after the change (empty for root), and the changed quotas."""

    parents: dict[str, str]
    changed: dict[str, QuotaNode]


def change_quotas(state: State, command: QuotaCommand) -> Decision:
    """Decide a quota command."""
    if command.within:
        # The caller is limited to the subtrees in `within`. The leader has already reviewed the
        # change, so a problem here means that the tree changed since.
        # Nominal amounts that such a caller adds are taken from the parent quota.
        command = review.with_divided_rights(state, command)
        if review.find_problem(state, command):
            return Rejection(rejections.QUOTA_CHANGED, "within")
    if isinstance(command, SetQuota):
        return (yield from set_quota(state, command))
    if isinstance(command, ApplyQuotas):
        return (yield from apply_quotas(state, command))
    return (yield from delete_quota(state, command))


def set_quota(state: State, command: SetQuota) -> Decision:
    """Set one quota's limits, parent and weight. `apply_quotas` handles full updates."""
    quotas = state.quotas
    row = quotas.row(command.name)
    parent_name = _requested_parent(command.name, command.parent)
    parent = quotas.row(parent_name) if parent_name else -1
    if command.name == ROOT and command.parent:
        return Rejection(rejections.QUOTA_CYCLE, "parent", ROOT)
    if parent_name and parent < 0:
        return Rejection(rejections.UNKNOWN_QUOTA, "parent", command.parent)
    if row >= 0 and parent >= 0 and quotas.in_subtree(parent, row):
        return Rejection(rejections.QUOTA_CYCLE, "parent", command.name)
    if rejection := check_quota_count(
        state, command, field="agent_type", changed=[command.name], deleted=[]
    ):
        return rejection
    # Its subtree moves with it, so count the levels above it, itself and those below it.
    depth = _current_depth(state, parent) + 1 + _height(state, row)
    if depth > QUOTA_DEPTH_MAX:
        limit = (("limit", QUOTA_DEPTH_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "parent", "levels of quotas", limit)
    kinds = [kind for kind, _ in command.limits]
    rejection = yield from define_kinds(state, kinds, "limits", is_scoped=bool(command.within))
    if rejection is not None:
        return rejection
    weight = command.weight or _current_weight(state, row)  # Here 0 keeps the weight.
    spec = quotas.specs.get(row, NO_QUOTA_SPEC)
    # Without the rule `change_history`, only `apply_quotas` starts a quota's versions. Once it has one,
    # every change must advance it, or a concurrent batch would miss this change.
    version = state.index if row in quotas.versions else _change_version(state)
    yield QuotaSet(
        command.name,
        parent_name,
        command.limits,
        weight=weight,
        allowance=spec,
        version=version,
    )
    yield from define_sums(state)
    return Outcome(DONE)


def _change_version(state: State) -> int:
    """Return the version by which concurrent updates detect a change, or 0 without `change_history`."""
    return state.index if state.rules.change_history else 0


def _requested_parent(name: str, parent: str) -> str:
    """Return the parent that a command names, which defaults to the root. The root has none."""
    if name == ROOT:
        return ""
    return parent or ROOT


def _current_parent(state: State, row: int) -> str:
    parent_row = state.quotas.parents[row]
    return state.quotas.names[parent_row] if parent_row >= 0 else ""


def _current_weight(state: State, row: int) -> int:
    """Return a quota's configured weight, or the default for a new quota."""
    return state.quotas.configured_values(row).weight if row >= 0 else WEIGHT_ONE


def _current_depth(state: State, row: int) -> int:
    """Count a quota and its ancestors."""
    return sum(1 for _ in state.quotas.chain(row))


def _count_reservations(state: State, name: str) -> int:
    """Count the reservations charged directly to a quota, which their `agent_type` names."""
    reservations = state.reservations.by_id.values()
    return sum(reservation.event.agent_type == name for reservation in reservations)


def _height(state: State, row: int) -> int:
    """Return the number of levels below a quota."""
    quotas = state.quotas
    if row < 0 or not quotas.child_counts[row]:
        return 0
    subtree = [other for other in quotas.rows_in_order() if quotas.in_subtree(other, row)]
    return max(_current_depth(state, other) for other in subtree) - _current_depth(state, row)


def delete_quota(state: State, command: DeleteQuota) -> Decision:
    """Delete a quota that has no allocations, reservations, children or bindings."""
    quotas = state.quotas
    row = quotas.row(command.name)
    if row < 0:
        return Rejection(rejections.UNKNOWN_QUOTA, "agent_type", command.name)
    charged = quotas.allocations[row] + _count_reservations(state, command.name)
    children = quotas.child_counts[row]
    if charged or children or command.name in (ROOT, DEFAULT):
        numbers = (("allocations", charged), ("children", children))
        return Rejection(rejections.QUOTA_IN_USE, "agent_type", command.name, numbers)
    if rejection := _check_unbound(state, [command.name]):
        return rejection
    yield QuotaDeleted(command.name, _change_version(state))
    return Outcome(DONE)


def _check_unbound(state: State, deleted: list[str]) -> Rejection | None:
    """Reject deleting a quota that a binding names, which would free its principal from the quota's caps."""
    if not (deleted and state.rules.bound_quotas_kept):
        return None
    counts = Counter(binding.quota for binding in work.counted(state.access.all_bindings(), 1))
    for name in deleted:
        if counts[name]:
            numbers = (("bindings", counts[name]),)
            return Rejection(rejections.QUOTA_IN_USE, "bindings", name, numbers)
    return None


def apply_quotas(state: State, command: ApplyQuotas) -> Decision:
    """Apply all changes in the command, or reject it as a whole.

    An `initial` command only seeds a new cluster, and does nothing once quotas are configured.
    """
    if command.initial and _is_configured(state):
        return Outcome(DONE)
    tree = _tree_after(state, command)
    rejection = (
        _check_versions(state, command)
        or _check_deletions(state, command, tree)
        or _check_structure(tree)
        or _check_bounds(state, command, tree)
    )
    if rejection is not None:
        return rejection
    kinds = _referenced_kinds(command)
    rejection = yield from define_kinds(state, kinds, "limits", is_scoped=bool(command.within))
    if rejection is not None:
        return rejection
    openings = list(open_budgets(state, command))
    count = 0
    parents_first = sorted(
        tree.changed.values(), key=lambda quota: _count_proposed_ancestors(tree, quota.name)
    )
    for quota in parents_first:
        event = _build_set_event(state, quota, tree.parents[quota.name])
        if event is not None:
            yield from _end_replaced_adjustments(state, quota)
            yield event
            count += 1
    yield from openings
    yield from define_sums(state)
    deleted_names = [name for name, _ in command.deleted]
    children_first = sorted(
        deleted_names, key=lambda name: -_current_depth(state, state.quotas.row(name))
    )
    for name in children_first:
        yield QuotaDeleted(name, state.index)
        count += 1
    return Outcome(DONE, count=count)


def current_quota_node(state: State, name: str) -> QuotaNode | None:
    """Return a quota's configuration as a no-op update, or None if it does not exist."""
    quotas = state.quotas
    row = quotas.row(name)
    if row < 0:
        return None
    limits = quotas.configured_values(row).limits
    return QuotaNode(
        name,
        _current_parent(state, row),
        tuple(sorted((state.kinds.names[column], amount) for column, amount in limits.items())),
        allowance=quotas.specs.get(row, NO_QUOTA_SPEC),
    )


def with_adjustment(quota: QuotaNode, rule: Adjustment) -> QuotaNode:
    """Return `quota` with an adjustment rule added, replacing any of the same name."""
    others = (other for other in quota.allowance.adjustments if other.name != rule.name)
    spec = replace(quota.allowance, adjustments=(*others, rule))
    return replace(quota, allowance=spec, version=ANY_VERSION)


def _referenced_kinds(command: ApplyQuotas) -> list[str]:
    kinds = [kind for quota in command.nodes for kind, _ in quota.limits]
    kinds += [kind for quota in command.nodes for kind in quota.allowance.kinds]
    return list(dict.fromkeys(kinds))


def _is_configured(state: State) -> bool:
    """Return whether any quota has been configured, with or without a version."""
    quotas = state.quotas
    explicit = [row for row in quotas.rows_in_order() if not quotas.implicit[row]]
    has_own_quotas = len(explicit) > len((ROOT, DEFAULT))
    # `quotas.version` is that of the latest versioned change. Under older rules a change may have none,
    # and shows only as a further quota or as limits on a built-in one.
    return bool(quotas.version) or has_own_quotas or any(map(quotas.effective_limits, explicit))


def _tree_after(state: State, command: ApplyQuotas) -> _ProposedTree:
    quotas = state.quotas
    deleted = dict(command.deleted)
    parents = {
        quotas.names[row]: _current_parent(state, row)
        for row in quotas.rows_in_order()
        if quotas.names[row] not in deleted
    }
    changed = {quota.name: quota for quota in command.nodes}
    for name, quota in changed.items():
        parents[name] = _requested_parent(name, quota.parent)
    return _ProposedTree(parents, changed)


def _check_versions(state: State, command: ApplyQuotas) -> Rejection | None:
    """Reject the change if a quota was modified concurrently."""
    quotas = state.quotas
    expected = [(quota.name, quota.version) for quota in command.nodes] + list(command.deleted)
    for name, version in expected:
        row = quotas.row(name)
        current = quotas.versions.get(row, 0)
        if version not in (ANY_VERSION, current):
            numbers = (("given", version), ("version", current))
            return Rejection(rejections.QUOTA_CHANGED, "version", name, numbers)
    return None


def _check_structure(tree: _ProposedTree) -> Rejection | None:
    """Reject missing parents, cycles and excessive depth."""
    for name, quota in tree.changed.items():
        if name == ROOT and quota.parent:
            return Rejection(rejections.QUOTA_CYCLE, "parent", ROOT)
        if tree.parents[name] and tree.parents[name] not in tree.parents:
            return Rejection(rejections.UNKNOWN_QUOTA, "parent", tree.parents[name])
    return _check_ancestry(tree)


def _check_ancestry(tree: _ProposedTree) -> Rejection | None:
    """Reject cycles and excessive depth.

    Walk up from each quota to one of known depth, so that each is visited once.
    """
    depths: dict[str, int] = {"": 0}  # "" is the parent of the root, whose depth is thus 1.
    for name in work.counted(tree.parents, 2):
        path: dict[str, None] = {}
        ancestor = name
        while ancestor not in depths:
            if ancestor in path:
                return Rejection(rejections.QUOTA_CYCLE, "parent", ancestor)
            path[ancestor] = None
            ancestor = tree.parents.get(ancestor, "")
        for depth, descendant in enumerate(reversed(path), depths[ancestor] + 1):
            depths[descendant] = depth
            if depth > QUOTA_DEPTH_MAX:
                limit = (("limit", QUOTA_DEPTH_MAX),)
                return Rejection(rejections.LIMIT_REACHED, "parent", "levels of quotas", limit)
    return None


def _check_deletions(state: State, command: ApplyQuotas, tree: _ProposedTree) -> Rejection | None:
    """Reject deleting a quota that is unknown, built in, charged, bound or still a parent."""
    quotas = state.quotas
    child_counts = Counter(tree.parents.values())
    for name, _ in work.counted(command.deleted, 10 + len(state.reservations.by_id) // 16):
        row = quotas.row(name)
        if row < 0:
            return Rejection(rejections.UNKNOWN_QUOTA, "name", name)
        children = child_counts[name]
        charged = _charged_directly(state, row)
        if charged or children or name in (ROOT, DEFAULT):
            numbers = (("allocations", charged), ("children", children))
            return Rejection(rejections.QUOTA_IN_USE, "name", name, numbers)
    return _check_unbound(state, [name for name, _ in command.deleted])


def _charged_directly(state: State, row: int) -> int:
    """Count the allocations and reservations of a quota, excluding its descendants."""
    quotas = state.quotas
    # A quota's count includes its descendants, which the same batch may delete or move elsewhere.
    child_allocations = [quotas.allocations[other] for other in quotas.child_rows.get(row, ())]
    reservations = _count_reservations(state, quotas.names[row])
    return quotas.allocations[row] - sum(child_allocations) + reservations


def _check_bounds(state: State, command: ApplyQuotas, tree: _ProposedTree) -> Rejection | None:
    """Bound the quota and rule counts, and nominal totals so that sums fit in int64."""
    if rejection := check_quota_count(
        state, command, field="name", changed=tree.changed, deleted=dict(command.deleted)
    ):
        return rejection
    if _rules_after(state, command) > RULES_MAX:
        limit = (("limit", RULES_MAX),)
        return Rejection(rejections.LIMIT_REACHED, "adjustments", "adjustments of quotas", limit)
    return _check_nominal_totals(state, command, tree)


def _check_nominal_totals(
    state: State, command: ApplyQuotas, tree: _ProposedTree
) -> Rejection | None:
    """Reject nominal amounts whose sum over all quotas would exceed `FLEET_AMOUNT_MAX`."""
    quotas = state.quotas
    # For each kind, total the nominal amounts of the untouched quotas, then add the new ones.
    nominal_totals = dict.fromkeys(_referenced_kinds(command), 0)
    touched_names = dict(command.deleted) | dict.fromkeys(tree.changed, 0)
    replaced_rows = [quotas.row(name) for name in touched_names if quotas.row(name) >= 0]
    for kind in nominal_totals:
        column = state.kinds.column(kind)
        if column >= 0:
            nominal = np.maximum(quotas.lending.nominal[:, column], 0)  # Negative means not set.
            nominal_totals[kind] = exact_sum(nominal) - exact_sum(nominal[replaced_rows])
    for quota in tree.changed.values():
        for kind, amount in quota.allowance.nominal:
            nominal_totals[kind] += amount
            if nominal_totals[kind] > FLEET_AMOUNT_MAX:
                limit = ((f"limit.{kind}", FLEET_AMOUNT_MAX),)
                return Rejection(rejections.LIMIT_REACHED, f"nominal.{kind}", kind, limit)
    return None


def _rules_after(state: State, command: ApplyQuotas) -> int:
    """Count the adjustment rules in the resulting tree."""
    rules = {
        state.quotas.names[row]: len(quota_rules)
        for row, quota_rules in state.quotas.adjustments.rules.items()
    }
    rules |= {quota.name: len(quota.allowance.adjustments) for quota in command.nodes}
    return sum(rules.values()) - sum(rules.get(name, 0) for name, _ in command.deleted)


def _end_replaced_adjustments(state: State, quota: QuotaNode) -> Iterator[AdjustmentEnded]:
    """End the active adjustments whose rules are removed or changed."""
    adjustments = state.quotas.adjustments
    row = state.quotas.row(quota.name)
    for rule in adjustments.rules.get(row, ()):
        active = adjustments.activation(row, rule.name)
        # `steps` is how many times the rule has been applied to the values now in force.
        if active and active.steps and rule not in quota.allowance.adjustments:
            yield adjustment.build_end_event(state, row, rule, REPLACED)


def _count_proposed_ancestors(tree: _ProposedTree, name: str) -> int:
    """Count the ancestors of a quota in the proposed tree."""
    depth = 0
    while tree.parents[name]:
        name = tree.parents[name]
        depth += 1
    return depth


def _build_set_event(state: State, quota: QuotaNode, parent: str) -> QuotaSet | None:
    """Build the event for one quota, or return None if it is unchanged."""
    work.spend(100)
    quotas = state.quotas
    row = quotas.row(quota.name)
    weight = _current_weight(state, row) if quota.weight == SAME_WEIGHT else quota.weight
    event = QuotaSet(
        quota.name,
        parent,
        quota.limits,
        weight=weight,
        allowance=quota.allowance,
        version=state.index,
    )
    # Setting an implicit quota makes it explicit, which is a change even if its values stay.
    if row < 0 or quotas.implicit[row]:
        return event
    current = (
        _current_parent(state, row),
        quotas.configured_values(row),
        quotas.specs.get(row, NO_QUOTA_SPEC),
    )
    desired = (parent, ConfiguredValues(state.kinds.columns(quota.limits), weight), quota.allowance)
    return None if current == desired else event
