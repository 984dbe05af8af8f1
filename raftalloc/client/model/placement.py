"""Placement options: pools, tolerations, spread, affinity, gangs and alternatives."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from raftalloc.api.v1 import types_pb2
from raftalloc.client.model.names import check_name
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import parse_enum
from raftalloc.values.numbers import check_integer
from raftalloc.values.quantities import Amount, parse_resources
from raftalloc.values.selectors import OPERATORS, parse_selector
from raftalloc.values.text import quote


class GangLayout(IntEnum):
    """How gang members are distributed over the topology domains of `Terms.gang_key`.

    Attributes:
        ANY: No preference.
        PACK: Prefer as few domains as possible.
        SPREAD: Prefer separate domains.
        STRICT_PACK: Require a single domain.
        STRICT_SPREAD: Require a separate domain for each member.
    """

    ANY = types_pb2.Terms.GANG_LAYOUT_UNSPECIFIED
    PACK = types_pb2.Terms.GANG_LAYOUT_PACK
    SPREAD = types_pb2.Terms.GANG_LAYOUT_SPREAD
    STRICT_PACK = types_pb2.Terms.GANG_LAYOUT_STRICT_PACK
    STRICT_SPREAD = types_pb2.Terms.GANG_LAYOUT_STRICT_SPREAD


@dataclass(frozen=True, slots=True)
class Toleration:
    """Permission to run on nodes with a matching taint.

    Attributes:
        key: Taint key; empty matches any key.
        values: Tolerated values; empty matches any value.
    """

    key: str = ""
    values: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Spread:
    """A topology spread constraint, such as `Spread("zone", ("app", "web"))`.

    Attributes:
        key: Node attribute that defines the domains; empty makes each node a domain.
        label: The (key, value) label of the allocations to count.
        max_skew: Largest allowed difference between the counts of two domains.
        soft: Rank violating nodes last instead of excluding them.
    """

    key: str
    label: tuple[str, str]
    max_skew: int = 1
    soft: bool = False


@dataclass(frozen=True, slots=True)
class Affinity:
    """Co-location with labelled allocations, such as `Affinity("rack", ("app", "db"))`.

    Attributes:
        key: Node attribute that defines the domains.
        label: The (key, value) label that a live allocation in the domain must have.
        anti: Require a domain with no such allocation instead.
        soft: Treat the rule as a preference.
    """

    key: str
    label: tuple[str, str]
    anti: bool = False
    soft: bool = False


@dataclass(frozen=True, slots=True)
class Alternative:
    """A fallback set of resources, such as `Alternative({"gpu": 2}, ["T4"])`.

    Attributes:
        resources: Amounts in whole units, by resource kind.
        gpu_models: Acceptable GPU models.
    """

    resources: Mapping[str, Amount]
    gpu_models: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class GangRole:
    """Members of a gang that differ from its request, such as `GangRole(2, {"gpu": 8})`.

    Attributes:
        count: Number of members. The request's `count` includes them.
        resources: Amounts per member in whole units, by resource kind.
        gpu_models: Acceptable GPU models, instead of the request's.
        constraints: A selector such as "zone=eu,generation>=3", instead of the request's.
        tolerations: Tolerated node taints, instead of the request's.
    """

    count: int
    resources: Mapping[str, Amount]
    gpu_models: Sequence[str] = ()
    constraints: str = ""
    tolerations: Sequence[Toleration] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """Placement options of a `ResourceRequest`.

    Attributes:
        pool: Node pool, matched against the node attribute `pool`.
        scorers: Weights by policy name, used instead of a single policy.
        tolerations: Node taints that the request tolerates.
        labels: Allocation labels, matched by the `spread` and `affinity` of any request. The labels
            `agent`, `agent_type` and `workflow` are always present.
        spread: Topology spread constraints.
        affinity: Affinity and anti-affinity rules.
        alternatives: Fallback resources, tried in order.
        gang_min: Fewest members with which a gang may start; 0 requires all `count`.
        gang_layout: Distribution of gang members over domains.
        gang_key: Node attribute that defines the domains for `gang_layout`.
        budget_token: Token from `delegate_budget`. The request must have a duration.
        exclusive: Reject the request with `AGENT_BUSY` if its agent already has a live allocation
            or a pending exclusive request.
        await_release: Keep a preempted allocation past the grace period, until it is released.
            Needs the permission `non-preemptible`.
        non_preempting: Wait instead of preempting or reclaiming.
        roles: The last members of a gang, where they differ from the request.
        providers: The provider to use, or up to 8. Kinds that none of them offers come from any.
        subpriority: Order within the priority class, highest first. The request may also preempt
            allocations of its class that have a lower one.
        non_migratable: Stay on a draining node until the deadline, instead of getting a replacement.
    """

    pool: str = ""
    scorers: Mapping[str, int] = field(default_factory=dict)
    tolerations: Sequence[Toleration] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    spread: Sequence[Spread] = ()
    affinity: Sequence[Affinity] = ()
    alternatives: Sequence[Alternative] = ()
    gang_min: int = 0
    gang_layout: GangLayout | str = GangLayout.ANY
    gang_key: str = ""
    budget_token: str = field(default="", repr=False)
    exclusive: bool = False
    await_release: bool = False
    non_preempting: bool = False
    roles: Sequence[GangRole] = ()
    subpriority: int | None = None
    providers: str | Sequence[str] = ()
    non_migratable: bool = False

    def to_message(self) -> types_pb2.Terms:
        """Convert to the protobuf message.

        Raises:
            InvalidRequest: The pool name, a label pair or an alternative is malformed.
        """
        return types_pb2.Terms(
            pool=check_name(self.pool, field="terms.pool", optional=True),
            scorers={
                name: check_integer(weight, field="terms.scorers")
                for name, weight in dict(self.scorers).items()
            },
            tolerations=[
                types_pb2.Terms.Toleration(key=each.key, values=list(each.values))
                for each in self.tolerations
            ],
            labels=dict(self.labels),
            spread=[
                types_pb2.Terms.Spread(
                    key=each.key,
                    label_key=_check_label(each.label, f"terms.spread[{row}]")[0],
                    label_value=each.label[1],
                    max_skew=check_integer(each.max_skew, field=f"terms.spread[{row}].max_skew"),
                    soft=each.soft,
                )
                for row, each in enumerate(self.spread)
            ],
            affinity=[
                types_pb2.Terms.Affinity(
                    key=each.key,
                    label_key=_check_label(each.label, f"terms.affinity[{row}]")[0],
                    label_value=each.label[1],
                    anti=each.anti,
                    soft=each.soft,
                )
                for row, each in enumerate(self.affinity)
            ],
            alternatives=[
                types_pb2.Terms.Alternative(
                    resources=parse_resources(each.resources), gpu_models=list(each.gpu_models)
                )
                for each in self.alternatives
            ],
            gang_min=check_integer(self.gang_min, field="terms.gang_min"),
            gang_layout=types_pb2.Terms.GangLayout.ValueType(
                parse_enum(GangLayout, self.gang_layout, field="terms.gang_layout")
            ),
            gang_key=self.gang_key,
            budget_token=self.budget_token,
            exclusive=self.exclusive,
            await_release=self.await_release,
            non_preempting=self.non_preempting,
            non_migratable=self.non_migratable,
            providers=check_providers(self.providers, "terms.providers"),
            subpriority=check_subpriority(self.subpriority),
            roles=[
                _role_message(each, f"terms.roles[{row}]") for row, each in enumerate(self.roles)
            ],
        )


def _role_message(role: GangRole, path: str) -> types_pb2.Terms.GangRole:
    if not (
        isinstance(role, GangRole) and type(role.count) is int and isinstance(role.constraints, str)
    ):
        example = 'GangRole(2, {"gpu": 8}, constraints="zone=eu")'
        raise InvalidRequest(path, "is not a valid role", f"for example, {example}")
    message = types_pb2.Terms.GangRole(
        count=check_integer(role.count, field=f"{path}.count"),
        resources=parse_resources(role.resources),
        gpu_models=role.gpu_models,
    )
    for each in role.tolerations:
        message.tolerations.add(key=each.key, values=each.values)
    if role.constraints:
        for key, operator, values in parse_selector(role.constraints, field=f"{path}.constraints"):
            name = f"OPERATOR_{OPERATORS.get(operator, operator).upper()}"
            message.constraints.add(key=key, operator=name, values=values)
    return message


def check_providers(value: object, field: str) -> list[str]:
    """Validate a provider's name, or a list of them."""
    names: Sequence[Any] = value if isinstance(value, (list, tuple)) else [value]
    return [check_name(name, field=field) for name in names]


def check_subpriority(value: int | None, field: str = "terms.subpriority") -> int | None:
    if value is not None and not (type(value) is int and -(1 << 31) <= value < 1 << 31):
        raise InvalidRequest(field, f"{quote(value)} is not valid", "use a signed 32-bit integer")
    return value


def _check_label(label: tuple[str, str], path: str) -> tuple[str, str]:
    if not isinstance(label, tuple) or len(label) != 2:
        raise InvalidRequest(
            f"{path}.label",
            f"{label!r:.40} is not a valid label",
            'use a (key, value) tuple such as ("app", "web")',
        )
    return label
