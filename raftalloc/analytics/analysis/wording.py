"""Describe amounts, nodes and the causes of waiting."""

import shlex
from collections.abc import Iterable, Sequence
from typing import Final

from raftalloc.analytics.rollups import budget_scopes
from raftalloc.analytics.rollups.capacity import causes
from raftalloc.analytics.rollups.measures import OTHERS
from raftalloc.core.model.quantities import GPU, Vector, base_kind, display_unit, unit_scale
from raftalloc.core.model.rejections import MODEL_NOT_ALLOWED, UNPRICED_MODEL
from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.scheduling.blockers import SCOPE_SEPARATOR, Blocker
from raftalloc.core.model.throttling import throttle
from raftalloc.core.state.fleet.inventory import Fleet

_NAMES_MAX: Final = 20
_PROVIDERS_MAX: Final = 3
_NAMED_BY_UNIT: Final = ("cpu", "gpu", "db_connections", "query_capacity", "api_quota")
"""The kinds whose unit says what they are."""
_COUNTED_UNITS: Final = ("cores", "GPUs", "connections", "units")
_WORDING: Final = {
    blockers.RESOURCE: ("{kind} capacity", "add {amount}"),
    blockers.POOL: ("{kind} in pool {name}", "add {amount} to pool {name}"),
    blockers.DEDICATED_POOL: (
        "{kind} held by {pool}",
        "add {amount} outside that pool, or move its idle nodes out",
    ),
    causes.RESERVED: (
        "{kind}{in_pool} reserved but unused",
        "shrink or cancel the reservations on {nodes}, or give them an idle timeout",
    ),
    causes.OUT_OF_SERVICE: ("{kind}{in_pool} out of service", "return {nodes} to service"),
    causes.FRAGMENTED: (
        "{kind}{in_pool} fragmented over nodes",
        "free a node with `raftalloc migrate`, and place small requests with best_fit",
    ),
    causes.SCALING: (
        "{kind}{in_pool} awaiting new nodes",
        "raise the minimum size of the elastic pool, or check that `raftalloc autoscale` runs",
    ),
    blockers.QUOTA: ("{kind} limit of quota {name}", "raise the limit by {amount}"),
    blockers.AGENT_LIMIT: ("per-agent {kind} limit of quota {name}", "raise the limit by {amount}"),
    blockers.BORROWING: (
        "{kind} that quota {name} may borrow",
        "raise the nominal quota by {amount}",
    ),
    blockers.BUDGET: ("{kind} budget of {owner}", "raise the budget, or spend less"),
    blockers.RATE_LIMIT: ("{kind} rate limit of {name}", "raise the rate, or spread the calls"),
    blockers.PROVIDER_HEALTH: ("provider {name} ({kind})", "see `raftalloc limit show`"),
    blockers.NODE_LOAD: (
        "nodes throttled for {kind} load",
        "raise the {kind} threshold, or request sizes that match actual use",
    ),
    blockers.PLACEMENT: (
        "requests that no node can satisfy ({kind})",
        "correct the requests, or add a node that matches them",
    ),
    blockers.PREEMPTION: ("restarts after preemption", "raise their priority, or add capacity"),
    blockers.RESERVATION: (
        "requests waiting for the reservation that they name",
        "submit them once it is open, or book an earlier or larger window",
    ),
    blockers.UNKNOWN: (
        "requests queued under rules version 1",
        "choose a later period, for which causes are recorded",
    ),
}
"""The description and suggestion for each type of blocker."""
_BUDGET_WORDING: Final = {
    budget_scopes.WORKFLOW_SCOPE: (
        "{kind} budget of {owner}",
        "stop the workflow, or raise its budget with `raftalloc quota set --workflow-budget`",
    ),
    budget_scopes.DELEGATION_SCOPE: ("{kind} budget delegated from {owner}", "delegate more"),
    budget_scopes.HELD_SCOPE: (
        "{kind} budget of {owner}, held for calls in progress",
        "raise the budget, or lower the calls' token limits",
    ),
}
"""The same for each scope of a budget."""
_UNNAMED_KINDS: Final = {blockers.QUOTA: "allocation", blockers.AGENT_LIMIT: "allocation"}


def split_name(cause: Blocker) -> tuple[str, str, list[str]]:
    """Return a cause's name, the scope of its rate limit or budget, and its GPU models."""
    name, *rest = causes.without_providers(cause).name.split(SCOPE_SEPARATOR)
    return (name, "", rest) if cause.type in causes.FLEET_CAUSES else (name, "".join(rest), [])


def describe_cause(cause: Blocker, owner: str = "") -> str:
    """Describe a cause. `owner` replaces the words for the owner of a budget."""
    if _is_unpriced(cause):
        return f"no price for {_words(cause)['name']}, which a cost budget requires"
    if _is_unlisted(cause):
        quota, scope, _ = split_name(cause)
        if quota == OTHERS:
            return "other models that a quota's list lacks"
        return (
            f"model {scope.removeprefix(throttle.MODEL_PREFIX)} is not on the list of quota {quota}"
        )
    text = _wording(cause)[0].format_map(_words(cause) | ({"owner": owner} if owner else {}))
    providers = describe_names(causes.providers_of(cause), _PROVIDERS_MAX)
    return f"{text} on {providers}" if providers else text


def describe_cause_in(fleet: Fleet, cause: Blocker) -> str:
    """Describe a cause, without a subtype that the names of its providers imply."""
    kind = shorten_kind(cause.kind, fleet, causes.providers_of(cause))
    return describe_cause(cause._replace(kind=kind))


def describe_remedy(cause: Blocker, amount: str = "", nodes: Sequence[str] = ()) -> str:
    if _is_unpriced(cause):
        return _describe_pricing(cause)
    if _is_unlisted(cause):
        return "call a listed model, or change the list with `raftalloc quota set --models`"
    if split_name(cause)[1] == throttle.ALLOCATION_PREFIX:
        return "request a higher rate in the allocations"
    return _wording(cause)[1].format(
        **_words(cause),
        amount=amount or "what the requests need",
        nodes=describe_names(nodes) or "the nodes that suit the requests",
    )


def _is_unpriced(cause: Blocker) -> bool:
    return (cause.type, cause.kind) == (blockers.PROVIDER_HEALTH, UNPRICED_MODEL)


def _is_unlisted(cause: Blocker) -> bool:
    return (cause.type, cause.kind) == (blockers.PROVIDER_HEALTH, MODEL_NOT_ALLOWED)


def _describe_pricing(cause: Blocker) -> str:
    provider, scope, _ = split_name(cause)
    if provider == OTHERS:
        return "set the prices that the callers' errors name"
    tokens = [f"{provider}:input_tokens=PRICE", f"{provider}:output_tokens=PRICE"]
    if model := scope.removeprefix(throttle.MODEL_PREFIX):
        arguments = [*tokens, "--model", model]
        otherwise = "use list prices with `raftalloc price import`"
    else:
        arguments = tokens
        otherwise = f"set `{shlex.quote(f'{provider}:requests=PRICE')}` if the calls use no tokens"
    return f"run `raftalloc price set {shlex.join(arguments)}`, per million, or {otherwise}"


def _wording(cause: Blocker) -> tuple[str, str]:
    by_scope = _BUDGET_WORDING if cause.type == blockers.BUDGET else {}
    return by_scope.get(split_name(cause)[1], _WORDING[cause.type])


def _words(cause: Blocker) -> dict[str, str]:
    name, scope, models = split_name(cause)
    is_workflow = scope == budget_scopes.WORKFLOW_SCOPE
    unnamed = "capacity" if cause.type == blockers.DEDICATED_POOL else "free"
    kind = cause.kind or _UNNAMED_KINDS.get(cause.type, unnamed)
    return {
        "kind": f"{' or '.join(models)} {kind}" if models else kind,
        "name": throttle.describe_limit(name, scope.rstrip(":")),
        "owner": f"a workflow in quota {name}" if is_workflow else f"quota {name}",
        "in_pool": f" in pool {name}" if name else "",
        "pool": f"dedicated pool {name}" if name else "another tenant's pool",
    }


def shorten_kind(kind: str, fleet: Fleet, suppliers: Iterable[str]) -> str:
    """Drop a kind's subtype if naming its providers identifies it, as they offer no other."""
    base = base_kind(kind)
    if base not in _NAMED_BY_UNIT:
        return kind
    offered: set[str] = set()
    for name in suppliers:
        row = fleet.row(name)
        if row < 0 or fleet.is_node[row] or not (provider := fleet.find(name)):
            return kind
        offered.update(each for each, _ in provider.capacity if base_kind(each) == base)
    return base if offered == {kind} else kind


def describe_quantity(kind: str, number: str, gpu_model: str = "") -> str:
    """Add the unit to a formatted number: `2 A100 GPUs`, `1 connection` or `8 GB of memory`."""
    unit = display_unit(kind)
    if number == "1" and unit in _COUNTED_UNITS:
        unit = unit.removesuffix("s")
    model = f"{gpu_model} " if gpu_model and kind == GPU else ""
    return f"{number} {model}{unit}" + ("" if kind in _NAMED_BY_UNIT else f" of {kind}")


def describe_amount(kind: str, amount: float, gpu_model: str = "") -> str:
    """Describe an amount that is given in display units, to two decimals."""
    return describe_quantity(kind, f"{amount:.2f}".rstrip("0").rstrip("."), gpu_model)


def describe_vector(amounts: Vector, gpu_model: str = "") -> str:
    parts = (describe_amount(kind, each / unit_scale(kind), gpu_model) for kind, each in amounts)
    return ", ".join(parts)


def describe_names(names: Sequence[str], limit: int = _NAMES_MAX) -> str:
    rest = len(names) - limit
    return ", ".join(names[:limit]) + (f" and {rest} more" if rest > 0 else "")


def count_of(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"
