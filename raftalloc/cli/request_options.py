"""Request options shared by `submit`, `explain` and `what-if`, and the `--term` parser."""

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli import arguments
from raftalloc.cli.default_agent import DEFAULT_AGENT
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import find_keyword
from raftalloc.values.numbers import is_id
from raftalloc.values.quantities import split_gpu_size
from raftalloc.values.times import to_wait_ms

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_PANEL = "Request"
ON_PREEMPT_UNSPECIFIED = allocator_pb2.AllocateRequest.ON_PREEMPT_UNSPECIFIED

_TERM_HINT: Final = (
    "use label:app=web  tolerate:key=a,b  spread:zone:app=web  near:rack:app=db  away:rack:app=db  "
    "else:gpu=2,cpu=4;T4|P100  scorer:fgd=2  min:3  layout:pack:zone  budget:TOKEN  "
    "role:2:gpu=8;H100  subpriority:5  exclusive  await-release  non-preempting  "
    "non-migratable; spread, near and away accept the prefix soft-"
)


class OnPreempt(StrEnum):
    """Handling of a preempted allocation."""

    END = "end"
    REQUEUE = "requeue"

    @property
    def message(self) -> allocator_pb2.AllocateRequest.OnPreempt.ValueType:
        """The protobuf enum value, left unspecified for the default (`end`)."""
        requeue = allocator_pb2.AllocateRequest.ON_PREEMPT_REQUEUE
        return requeue if self is OnPreempt.REQUEUE else ON_PREEMPT_UNSPECIFIED


@dataclass(frozen=True, slots=True)
class RequestOptions:
    """Option group that describes an allocation request."""

    agent: Annotated[
        str,
        typer.Option(
            "--agent",
            "-a",
            help="ID of the requesting agent. For an invited user, cli means cli-NAME.",
            rich_help_panel=_PANEL,
        ),
    ] = DEFAULT_AGENT
    agent_type: Annotated[
        str,
        typer.Option(
            "--type",
            help="Agent type whose quota is charged. Default: the longest quota name that begins the "
            "agent ID, such as risk for risk_eu_west, or else the ID without an ending such as _01.",
            rich_help_panel=_PANEL,
        ),
    ] = ""
    workflow: Annotated[
        str,
        typer.Option(
            "--workflow",
            "-w",
            help="ID of the workflow the request belongs to.",
            rich_help_panel=_PANEL,
        ),
    ] = ""
    priority: Annotated[
        arguments.Priority,
        typer.Option(
            "--priority",
            "-p",
            help="Request priority.",
            rich_help_panel=_PANEL,
        ),
    ] = arguments.Priority.MEDIUM
    gpu_model: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODEL", help="Acceptable GPU model; repeatable.", rich_help_panel=_PANEL
        ),
    ] = None
    constraint: Annotated[
        list[str] | None,
        typer.Option(
            "--constraint",
            "-c",
            metavar="KEY=A,B",
            help="Node selector, such as zone=a,b or 'zone notin (c)' or 'generation>=3' or nvme; repeatable. "
            "Without node resources, it selects providers.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    provider: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Take the kinds that this provider offers from it alone; repeatable.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    count: Annotated[
        int, typer.Option(min=1, help="Number of identical allocations.", rich_help_panel=_PANEL)
    ] = 1
    gang: Annotated[
        bool,
        typer.Option(
            "--gang", help="Grant all --count allocations together or none.", rich_help_panel=_PANEL
        ),
    ] = False
    duration: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Maximum run time, after which the allocation ends.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    lease: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="End the allocation unless it is renewed within this time.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    wait: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Maximum time to wait in the queue, or `forever`. Default: grant or reject immediately.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    policy: Annotated[
        arguments.Policy | None,
        typer.Option(
            help="Placement policy. Default: the cluster's configured policy.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    reservation: Annotated[
        str,
        typer.Option(
            metavar="ID|NAME",
            show_default=False,
            help="Allocate from this reservation.",
            rich_help_panel=_PANEL,
        ),
    ] = 0  # type: ignore[assignment]  # The released default, which Typer converts to text.
    non_preemptible: Annotated[
        bool,
        typer.Option(
            "--non-preemptible",
            help="Protect the allocation from preemption, also when a budget runs out. Needs the "
            "permission non-preemptible.",
            rich_help_panel=_PANEL,
        ),
    ] = False
    on_preempt: Annotated[
        OnPreempt,
        typer.Option(
            help="End or requeue the allocation if it is preempted.", rich_help_panel=_PANEL
        ),
    ] = OnPreempt.END
    pool: Annotated[
        str, typer.Option(help="Use only nodes in this pool.", rich_help_panel=_PANEL)
    ] = ""
    term: Annotated[
        list[str] | None,
        typer.Option(
            metavar="TERM",
            help="Placement rule, such as label:app=web, tolerate:gpu=yes, spread:zone:app=web, "
            "near:rack:app=db, away:rack:app=db, 'else:gpu=2;T4', scorer:fgd=2, min:3 or "
            "layout:pack:zone; repeatable. `exclusive` rejects the request if its agent already "
            "has an allocation or a pending exclusive request.",
            rich_help_panel=_PANEL,
        ),
    ] = None


def build_request(resources: list[str], options: RequestOptions) -> allocator_pb2.AllocateRequest:
    """Build an allocation request. Raise `InvalidRequest` if a value is invalid."""
    if options.gang and options.count == 1:
        raise InvalidRequest("gang", "requires more than one allocation", "add --count")
    amounts, gpu_mib = split_gpu_size(arguments.split_amounts(resources, field="resources"))
    if gpu_mib:
        resources = [f"{kind}={amount}" for kind, amount in amounts.items()]
    request = allocator_pb2.AllocateRequest(
        agent_id=options.agent,
        agent_type=options.agent_type,
        workflow_id=options.workflow,
        priority=options.priority.message,
        resources=arguments.parse_resources(resources),
        gpu_models=options.gpu_model or [],
        constraints=arguments.parse_constraints(options.constraint or []),
        count=options.count,
        gang=options.gang,
        duration_ms=arguments.parse_duration(options.duration, field="duration"),
        lease_ttl_ms=arguments.parse_duration(options.lease, field="lease"),
        wait_ms=to_wait_ms(options.wait, field="wait"),
        policy=options.policy.message if options.policy else types_pb2.POLICY_UNSPECIFIED,
        reservation_id=int(options.reservation) if is_id(str(options.reservation)) else 0,
        reservation="" if is_id(str(options.reservation)) else options.reservation,
        non_preemptible=options.non_preemptible,
        on_preempt=options.on_preempt.message,
        terms=parse_terms(options.pool, options.term or []),
    )
    if options.provider:
        request.terms.providers.extend(options.provider)
    for role in request.terms.roles:
        role.constraints.extend(request.constraints)
        role.tolerations.extend(request.terms.tolerations)
    if gpu_mib:
        request.gpu_memory_mib = gpu_mib
    return request


def parse_terms(pool: str, words: Sequence[str]) -> types_pb2.Terms | None:
    """Parse `--pool` and `--term` into a placement spec, or None if neither was passed."""
    if not pool and not words:
        return None
    terms = types_pb2.Terms(pool=pool)
    for row, word in enumerate(words):
        prefix, _, text = word.partition(":")
        prefix = prefix.lower().replace("_", "-")
        if prefix in _TERM_FLAGS and ":" not in word:
            setattr(terms, prefix.replace("-", "_"), True)
            continue
        soft = prefix.startswith("soft-")
        add = _TERM_PARSERS.get(prefix.removeprefix("soft-"))
        if (
            add is None
            or not text
            or (soft and add not in (_add_spread, _add_affinity, _add_anti_affinity))
        ):
            raise InvalidRequest(f"term[{row}]", f"{word!r} is not a valid term", _TERM_HINT)
        add(terms, text, f"term[{row}]", soft)
    return terms


def _parse_pair(text: str, field: str) -> tuple[str, str]:
    key, sign, value = text.partition("=")
    if not (key and sign):
        raise InvalidRequest(field, f"{text!r} is not a key=value pair", _TERM_HINT)
    return key, value


def _parse_int(text: str, field: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise InvalidRequest(field, f"{text!r} is not a valid whole number", _TERM_HINT)
    return int(text)


def _set_budget(terms: types_pb2.Terms, text: str, _field: str, _soft: bool) -> None:
    terms.budget_token = text


def _add_label(terms: types_pb2.Terms, text: str, field: str, _soft: bool) -> None:
    key, value = _parse_pair(text, field)
    terms.labels[key] = value


def _add_toleration(terms: types_pb2.Terms, text: str, _field: str, _soft: bool) -> None:
    key, sign, values = text.partition("=")
    terms.tolerations.add(key="" if key == "*" else key, values=values.split(",") if sign else [])


def _add_spread(terms: types_pb2.Terms, text: str, field: str, soft: bool) -> None:
    key, _, label = text.partition(":")
    label, _, skew = label.partition(":")
    name, value = _parse_pair(label, field)
    max_skew = _parse_int(skew, field) if skew else 1
    terms.spread.add(key=key, label_key=name, label_value=value, max_skew=max_skew, soft=soft)


def _add_affinity(terms: types_pb2.Terms, text: str, field: str, soft: bool) -> None:
    key, _, label = text.partition(":")
    name, value = _parse_pair(label, field)
    terms.affinity.add(key=key, label_key=name, label_value=value, soft=soft)


def _add_anti_affinity(terms: types_pb2.Terms, text: str, field: str, soft: bool) -> None:
    _add_affinity(terms, text, field, soft)
    terms.affinity[-1].anti = True


def _add_alternative(terms: types_pb2.Terms, text: str, _field: str, _soft: bool) -> None:
    amounts, _, models = text.partition(";")
    resources = arguments.parse_resources([amounts])
    terms.alternatives.add(resources=resources, gpu_models=models.split("|") if models else [])


def _add_role(terms: types_pb2.Terms, text: str, field: str, _soft: bool) -> None:
    count, _, demand = text.partition(":")
    amounts, _, models = demand.partition(";")
    terms.roles.add(
        count=_parse_int(count, field),
        resources=arguments.parse_resources([amounts]),
        gpu_models=models.split("|") if models else [],
    )


def _add_scorer(terms: types_pb2.Terms, text: str, field: str, _soft: bool) -> None:
    name, weight = _parse_pair(text, field)
    terms.scorers[name] = _parse_int(weight, field)


def _set_gang_min(terms: types_pb2.Terms, text: str, field: str, _soft: bool) -> None:
    terms.gang_min = _parse_int(text, field)


def _set_subpriority(terms: types_pb2.Terms, text: str, field: str, _soft: bool) -> None:
    sign = -1 if text.startswith("-") else 1
    terms.subpriority = sign * _parse_int(text.removeprefix("-"), field)


def _set_gang_layout(terms: types_pb2.Terms, text: str, field: str, _soft: bool) -> None:
    layout, _, key = text.partition(":")
    name = find_keyword(f"GANG_LAYOUT_{layout}", types_pb2.Terms.GangLayout.keys())
    if name is None:
        raise InvalidRequest(field, f"{layout!r} is not a valid layout", _TERM_HINT)
    terms.gang_layout = types_pb2.Terms.GangLayout.Value(name)
    terms.gang_key = key


_TERM_FLAGS: Final = ("exclusive", "await-release", "non-preempting", "non-migratable")
_TERM_PARSERS: Final[dict[str, Callable[[types_pb2.Terms, str, str, bool], None]]] = {
    "label": _add_label,
    "tolerate": _add_toleration,
    "spread": _add_spread,
    "near": _add_affinity,
    "away": _add_anti_affinity,
    "else": _add_alternative,
    "role": _add_role,
    "scorer": _add_scorer,
    "min": _set_gang_min,
    "layout": _set_gang_layout,
    "budget": _set_budget,
    "subpriority": _set_subpriority,
}
