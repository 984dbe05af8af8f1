"""Review a quota command of an administrator whose bindings are confined to `command.within`.

Limits, borrowing limits, allocation counts, budgets and rate limits of every ancestor apply to a
request, and bursts, grace periods and soft enforcement relax only a quota's own. They need no check.

The leader reviews a command to explain a denial. From rules 3, the state machine reviews it again,
because commands in flight may have changed the tree.

The other settings could enlarge the subtree's rights, so:

- A new nominal quota comes out of the parent's. One that an unscoped administrator set can only be moved.
- A lending limit cannot reduce what the subtree lends to other tenants.
- A per-agent limit is at most the inherited one. A higher one that is already set can be kept or lowered.
- Directly under `default`, a weight cannot be raised above 1.
- A quota cannot move between two scopes, or be deleted with pending requests, reservations or delegations.
"""

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.access.quota_changes import agent_limits, names, nominal
from raftalloc.core.access.quota_changes.tree import QuotaCommand, Tree
from raftalloc.core.model.commands import WEIGHT_ONE, ApplyQuotas
from raftalloc.core.model.quotas.adjustments import WEIGHT
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.state.quotas.tree import DEFAULT, ROOT
from raftalloc.core.state.root import State


def with_divided_rights(state: State, command: QuotaCommand) -> QuotaCommand:
    """Take new nominal amounts from the parent, and keep inherited per-agent limits in force.

    A command that only moves nominal amounts between quotas takes nothing from a parent.
    """
    if not (isinstance(command, ApplyQuotas) and state.rules.strict_delegation):
        return command
    before = Tree(state)
    after = Tree(state, command)
    tenants = {name: after.tenant(name, command.within) for name in after.changed}
    gains = {
        each: nominal.Totals(after, each).nominal - nominal.Totals(before, each).nominal
        for each in dict.fromkeys(tenants[name] for name in tenants if after.spec(name).nominal)
        if each and each not in after.deleted
    }
    definitions = []
    for quota in work.counted(command.nodes, 30):
        old = before.spec(quota.name)
        new = quota.allowance
        is_new = bool(gains.get(tenants[quota.name])) and not any(dict(old.nominal).values())
        is_share = is_new or old.nominal_from_parent or new.nominal_from_parent
        spec = replace(
            new,
            nominal_from_parent=is_share and bool(new.nominal),
            nested_agent_limits=agent_limits.must_nest(old, new),
        )
        definitions.append(replace(quota, allowance=spec))
    return replace(command, nodes=tuple(definitions))


def find_problem(state: State, command: QuotaCommand) -> str:
    """Return why a result of `with_divided_rights` is not allowed, or an empty string."""
    return next(_problems(Tree(state), Tree(state, command), command.within), "")


def _problems(before: Tree, after: Tree, within: tuple[str, ...]) -> Iterator[str]:
    if any(ROOT not in (name, *after.ancestors(name)) for name in after.changed):
        return  # The state machine rejects a cycle, an unknown parent or a tree that is too deep.
    yield from names.check_new_names(after, within)
    tenants: dict[str, None] = {}
    for name in (*after.changed, *after.deleted):
        tenant = after.tenant(name, within)
        exists = before.state.quotas.row(name) >= 0
        if not tenant or (exists and before.tenant(name, within) != tenant):
            yield f"parent: quota {name} would change its tenant; ask an administrator to move it"
        tenants[tenant] = None
    yield from names.check_deletions(after)
    for name, quota in work.counted(after.changed.items(), 30):
        old = before.spec(name)
        yield from agent_limits.check_agent_limits(after, name, old)
        yield from nominal.check_nominal_rules(name, old, quota.allowance)
        if quota.parent == after.tenant(name, within) == DEFAULT and _gains_weight(
            before, quota, old
        ):
            yield f"weight: children of {DEFAULT} compete with other tenants; ask an administrator to raise it"
    if before.state.quotas.lending.active or any(
        after.spec(name).nominal for name in after.changed
    ):
        for tenant in tenants:
            yield from nominal.check_nominal(before, after, tenant)


def _gains_weight(before: Tree, quota: QuotaNode, old: QuotaSpec) -> bool:
    """Return whether a quota gets more weight under `default` than an implicit one, or than it had."""
    quotas = before.state.quotas
    row = before.state.quotas.row(quota.name)
    current = quotas.configured_values(row).weight if row >= 0 else WEIGHT_ONE
    had, rules = (current, old.adjustments) if before.parent(quota.name) == DEFAULT else (0, ())
    return (current if quota.weight < 0 else quota.weight) > max(had, WEIGHT_ONE) or any(
        rule.target == WEIGHT and rule.by > 0 and rule not in rules
        for rule in quota.allowance.adjustments
    )
