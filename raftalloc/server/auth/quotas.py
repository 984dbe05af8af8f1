"""Check the values in a quota change, a rate limit or a budget delegation against the caller's scope."""

from dataclasses import replace
from typing import TYPE_CHECKING

from raftalloc.core.access.quota_changes import names, review
from raftalloc.core.access.quota_changes.tree import QuotaCommand, Tree
from raftalloc.core.model import rejections
from raftalloc.core.model.throttling.throttle import EACH_AGENT_PREFIX, SetRateLimit
from raftalloc.core.state.quotas.tenancy import widest
from raftalloc.errors import Forbidden, Rejected

if TYPE_CHECKING:
    from raftalloc.core.access.authority import Authority
    from raftalloc.core.model.commands import DelegateBudget
    from raftalloc.core.state.root import State


def confine_change(state: State, authority: Authority, command: QuotaCommand) -> QuotaCommand:
    """Return the command to submit. Raises Forbidden, or Rejected for an unscoped caller."""
    after = Tree(state, command)
    if authority.scope.is_cluster_wide:
        if inherited := names.find_inheritance(after):
            raise Rejected(
                rejections.QUOTA_IN_USE,
                "the name {} is taken: it belonged to another tenant, and {} still refers to it".format(
                    *inherited
                ),
                field="name",
                remedy="remove that reference first, or choose another name",
            )
        return command
    within = tuple(dict.fromkeys(each.quota for each in authority.grants if not each.pool))
    if problem := next(names.check_new_names(after, within), ""):
        raise Forbidden(problem)
    authority.check(state, command)
    confined = replace(command, within=within)
    if problem := review.find_problem(state, review.with_divided_rights(state, confined)):
        raise Forbidden(problem)
    return confined


def confine_rate_limit(
    state: State, authority: Authority, command: SetRateLimit, *, names_nested: bool
) -> SetRateLimit:
    """Decide whether a limit for each agent is nested. Only an unscoped caller's explicit choice lifts that."""
    if command.spec.nested or not command.scope.startswith(EACH_AGENT_PREFIX):
        return command
    is_scoped = not authority.scope.is_cluster_wide
    if names_nested and is_scoped:
        raise Forbidden(
            "a scoped caller's limit for each agent cannot replace that of a higher quota; "
            "omit `nested`, or ask an administrator of the whole cluster"
        )
    if names_nested:
        return command
    stored = state.throttle.provider(command.name).spec(command.scope)
    return replace(command, spec=replace(command.spec, nested=is_scoped or stored.nested))


def check_delegation(state: State, authority: Authority, command: DelegateBudget) -> None:
    """Raise Forbidden if the caller would set aside an ancestor's budget past a nearer one."""
    tenant = widest(state, authority.scope.confined_to, command.agent_type)
    path = state.tenant_names(tenant) if tenant and not command.parent else []
    for name in path[: path.index(command.quota)] if command.quota in path else ():
        for budget in Tree(state).spec(name).budgets:
            if budget.kind in dict(command.amounts):
                raise Forbidden(
                    f"quota: principal {authority.principal} is bound by the {budget.kind} budget "
                    f"of {name}; delegate from that quota"
                )
