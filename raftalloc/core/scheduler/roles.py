"""Split a gang whose members differ into one request for each role."""

from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model.events import Queued


def role_request(queued: Queued, number: int) -> Queued:
    """Return the part of a request for one role. Role 0 has the request's own requirements."""
    roles = queued.terms.roles
    if not roles:
        return queued
    work.spend(20)
    terms = replace(queued.terms, roles=())
    if not number:
        in_other_roles = sum(role.count for role in roles)
        return replace(queued, count=queued.count - in_other_roles, terms=terms)
    role = roles[number - 1]
    return replace(
        queued,
        count=role.count,
        demand=role.demand,
        gpu_models=role.gpu_models,
        constraints=role.constraints,
        terms=replace(terms.without_size(), tolerations=role.tolerations),
    )


def role_requests(queued: Queued) -> list[Queued]:
    """Split a request into parts whose members are identical."""
    return [role_request(queued, number) for number in range(len(queued.terms.roles) + 1)]
