"""Resource requests in whole units and seconds, and their protobuf conversions.

Stateless validation runs here before a request is sent, raising `InvalidRequest` with the field
path. The server repeats the checks because it also serves other clients.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from raftalloc.api.v1 import types_pb2
from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.client.model.names import check_name
from raftalloc.client.model.placement import Terms
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, format_quantity
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import parse_enum, parse_keyword
from raftalloc.values.quantities import Amount, parse_resources, split_gpu_size
from raftalloc.values.selectors import OPERATORS, parse_selector
from raftalloc.values.text import quote, show
from raftalloc.values.times import Duration, to_duration_ms, to_wait_ms

_ON_PREEMPT: Final = {
    "end": AllocateRequest.ON_PREEMPT_UNSPECIFIED,
    "requeue": AllocateRequest.ON_PREEMPT_REQUEUE,
}
COUNT_MAX: Final = 10_000
LEASE_TTL_MS_MIN: Final = 100
CONSTRAINTS_MAX: Final = 16


class Priority(IntEnum):
    """Request priority. Higher values are scheduled first."""

    LOW = types_pb2.PRIORITY_LOW
    MEDIUM = types_pb2.PRIORITY_MEDIUM
    HIGH = types_pb2.PRIORITY_HIGH
    CRITICAL = types_pb2.PRIORITY_CRITICAL


class Policy(IntEnum):
    """Placement policy for choosing among feasible nodes.

    `DEFAULT` uses the cluster's configured policy. See docs/concepts/placement.md for the others.
    """

    DEFAULT = types_pb2.POLICY_UNSPECIFIED
    BEST_FIT = types_pb2.POLICY_BEST_FIT
    FIRST_FIT = types_pb2.POLICY_FIRST_FIT
    WORST_FIT = types_pb2.POLICY_WORST_FIT
    BALANCED = types_pb2.POLICY_BALANCED
    FGD = types_pb2.POLICY_FGD
    SPREAD = types_pb2.POLICY_SPREAD
    LEAST_WASTE = types_pb2.POLICY_LEAST_WASTE


class Operator(IntEnum):
    """Comparison operator of a `Constraint`."""

    IN = types_pb2.Constraint.OPERATOR_IN
    NOT_IN = types_pb2.Constraint.OPERATOR_NOT_IN
    EXISTS = types_pb2.Constraint.OPERATOR_EXISTS
    GT = types_pb2.Constraint.OPERATOR_GT
    LT = types_pb2.Constraint.OPERATOR_LT
    GE = types_pb2.Constraint.OPERATOR_GE
    LE = types_pb2.Constraint.OPERATOR_LE
    NOT_EXISTS = types_pb2.Constraint.OPERATOR_NOT_EXISTS


@dataclass(frozen=True, slots=True)
class Constraint:
    """A node attribute requirement, such as `Constraint("zone", Operator.IN, ("a", "b"))`.

    Attributes:
        key: Node attribute name.
        operator: Comparison to apply.
        values: 1 to 64 values for IN and NOT_IN, one number for a comparison, otherwise none.
    """

    key: str
    operator: Operator | str
    values: Sequence[str | float] = ()

    def to_message(self, path: str) -> types_pb2.Constraint:
        """Convert to the protobuf message.

        Args:
            path: Field path of this constraint, for error messages.

        Raises:
            InvalidRequest: The key, operator or values are invalid.
        """
        spelling = OPERATORS.get(str(self.operator), self.operator)
        operator = parse_enum(Operator, spelling, field=f"{path}.operator")
        texts = [str(value) for value in _check_list(self.values, f"{path}.values")]
        arity = {
            Operator.IN: (1, 64),
            Operator.NOT_IN: (1, 64),
            Operator.EXISTS: (0, 0),
            Operator.NOT_EXISTS: (0, 0),
        }
        minimum, maximum = arity.get(operator, (1, 1))
        if not minimum <= len(texts) <= maximum:
            raise InvalidRequest(
                f"{path}.values",
                f"has {len(texts)} values",
                f"{operator.name} takes {minimum} to {maximum}",
            )
        return types_pb2.Constraint(
            key=check_name(self.key, field=f"{path}.key"),
            operator=types_pb2.Constraint.Operator.ValueType(operator),
            values=[check_name(text, field=f"{path}.values") for text in texts],
        )


Constraints = Sequence[Constraint | str] | Mapping[str, str | float | Sequence[str | float]] | None
"""Node requirements: "zone=eu", ["zone in (eu,us)", "generation>=3"] or {"zone": "eu"}."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceRequest:
    """An atomic request for resources: an allocation receives every kind or none.

    Durations are seconds, a `timedelta` or a string such as "1h30m".

    Attributes:
        agent_id: The agent that will hold the resources.
        resources: Whole units (cores, GB, requests per minute) of 1 to 8 resource kinds, such as
            `{"cpu": 4, "memory": "8Gi", "api_quota.openai": 1000}`. Zero amounts are ignored.
            `gpu` can also be a share, such as "1/3", or memory on one card, such as "10Gi".
        workflow_id: Workflow to attribute the usage to.
        priority: Scheduling priority.
        duration: Maximum lifetime of the allocation; 0 means until released.
        wait: Maximum time until the grant; 0 means grant or reject immediately. True, infinity
            and "forever" wait until the request is granted.
        lease_ttl: Lease lifetime, at least 0.1 s; 0 means no lease. The manager renews the lease
            three times per TTL.
        agent_type: Quota to charge. Defaults to `agent_id` without its generated ending, or else
            to the longest configured type that prefixes it.
        gpu_models: Acceptable GPU models; empty accepts any.
        constraints: Up to 16 node attribute requirements: `Constraint`s, selectors such as
            `["zone=eu", "generation>=3"]`, or required values such as `{"zone": "eu"}`. Without
            node resources, they select the providers.
        count: Number of identical allocations, 1 to 10,000.
        gang: Start all `count` members together or not at all, instead of independently.
        policy: Placement policy.
        reservation_id: Reservation to draw from while its window is open, or 0.
        terms: Further placement options.
        idempotency_key: Caller-chosen key. Repeating the request returns the first outcome, unless
            its grant has ended.
        non_preemptible: Exempt the allocation from preemption.
        on_preempt: "end", or "requeue" to queue again behind the preemptor (requires `wait`).
        reservation: The name of a reservation to draw from, instead of `reservation_id`.
    """

    agent_id: str
    resources: Mapping[str, Amount]
    workflow_id: str | None = ""
    priority: Priority | str = Priority.MEDIUM
    duration: Duration | None = 0
    wait: Duration | None = 0
    lease_ttl: Duration | None = 0
    agent_type: str | None = ""
    gpu_models: Sequence[str] | None = ()
    constraints: Constraints = ()
    count: int = 1
    gang: bool = False
    policy: Policy | str | None = Policy.DEFAULT
    reservation_id: int | None = 0
    terms: Terms | None = None
    idempotency_key: str = field(default="", repr=False)
    non_preemptible: bool = False
    on_preempt: str = "end"
    reservation: str | None = ""

    def to_message(self) -> AllocateRequest:
        """Convert to the protobuf message, in canonical units and milliseconds.

        Raises:
            InvalidRequest: A field is invalid.
        """
        ttl_ms = to_duration_ms(self.lease_ttl, field="lease_ttl")
        if 0 < ttl_ms < LEASE_TTL_MS_MIN:
            raise InvalidRequest("lease_ttl", f"{ttl_ms} ms is too short", "use at least 0.1 s")
        key = check_name(self.idempotency_key, field="idempotency_key", optional=True)
        resources, gpu_mib = split_gpu_size(self.resources)
        message = AllocateRequest(
            agent_id=check_name(self.agent_id, field="agent_id"),
            agent_type=check_name(self.agent_type, field="agent_type", optional=True),
            workflow_id=check_name(self.workflow_id, field="workflow_id", optional=True),
            priority=parse_priority(self.priority),
            resources=parse_demand(resources),
            gpu_models=check_names(self.gpu_models, "gpu_models"),
            constraints=parse_constraints(self.constraints),
            count=check_int(self.count, "count", 1, COUNT_MAX),
            gang=check_bool(self.gang, "gang"),
            non_preemptible=check_bool(self.non_preemptible, "non_preemptible"),
            on_preempt=_parse_on_preempt(self.on_preempt),
            duration_ms=to_duration_ms(self.duration, field="duration"),
            lease_ttl_ms=ttl_ms,
            wait_ms=to_wait_ms(self.wait, field="wait"),
            policy=types_pb2.Policy.ValueType(
                parse_enum(Policy, self.policy or Policy.DEFAULT, field="policy")
            ),
            reservation_id=check_int(self.reservation_id or 0, "reservation_id", 0, (1 << 63) - 1),
            reservation=check_name(self.reservation, field="reservation", optional=True),
            terms=self.terms.to_message() if self.terms else None,
            idempotency=types_pb2.Idempotency(key=key) if key else None,
        )
        if gpu_mib:
            message.gpu_memory_mib = gpu_mib
        return message


def parse_demand(resources: Mapping[str, Amount]) -> dict[str, int]:
    """Convert a demand. GPUs must be a fraction of one device or a whole number."""
    demand = parse_resources(resources)
    gpu = demand.get(GPU, 0)
    if gpu > DEVICE_UNITS and gpu % DEVICE_UNITS:
        raise InvalidRequest(
            f"resources.{GPU}",
            f"{format_quantity(GPU, gpu)} is neither a fraction of one GPU nor a whole number of GPUs",
            "request less than 1, or a whole number",
        )
    return demand


def parse_priority(value: object) -> types_pb2.Priority.ValueType:
    """Convert a `Priority` or its name."""
    return types_pb2.Priority.ValueType(parse_enum(Priority, value, field="priority"))


def check_names(values: Sequence[str] | None, path: str) -> list[str]:
    """Validate a list of names, or raise `InvalidRequest`."""
    return [check_name(value, field=path) for value in _check_list(values, path)]


def parse_constraints(given: Constraints) -> list[types_pb2.Constraint]:
    """Convert constraints in any of their forms, or raise `InvalidRequest`."""
    if isinstance(given, Mapping):
        given = [_require_value(key, value) for key, value in given.items()]
    elif isinstance(given, (str, Constraint)):
        given = [given] if given else []
    messages = []
    for index, item in enumerate(_check_list(given, "constraints")):
        path = f"constraints[{index}]"
        if isinstance(item, str):
            messages += [
                Constraint(*each).to_message(path) for each in parse_selector(item, field=path)
            ]
        elif isinstance(item, Constraint):
            messages.append(item.to_message(path))
        else:
            raise InvalidRequest(
                path, "is not a Constraint or a selector", 'for example, "zone=eu"'
            )
    if len(messages) > CONSTRAINTS_MAX:
        raise InvalidRequest(
            "constraints", f"has {len(messages)} entries", f"use at most {CONSTRAINTS_MAX}"
        )
    return messages


def _require_value(key: str, value: object) -> Constraint | str:
    """Convert an entry such as `"zone": "eu"`, `"zone": ["eu", "us"]` or `"generation": ">=3"`."""
    if isinstance(value, str) and value.startswith(("<", ">", "!=", "==")):
        return f"{key}{value}"
    values = value if isinstance(value, (list, tuple, set, frozenset)) else [value]
    if not all(isinstance(each, (str, int, float)) for each in values):
        problem = f"{quote(value)} is not a valid attribute value"
        raise InvalidRequest(f"constraints.{show(key)}", problem, "use text, a number or a list")
    texts = (str(each).lower() if isinstance(each, bool) else str(each) for each in values)
    return Constraint(key, Operator.IN, sorted(texts))


def _check_list[Item](values: Sequence[Item] | None, path: str) -> Sequence[Item]:
    """Require a list, a tuple or None. A bare string is a common mistake."""
    if values is None:
        return ()
    if not isinstance(values, (list, tuple)):
        remedy = f"use [{values[:40]!r}]" if isinstance(values, str) else 'for example, ["a", "b"]'
        raise InvalidRequest(path, f"must be a list, not {type(values).__name__}", remedy)
    return values


def check_int(value: int, path: str, low: int, high: int) -> int:
    """Require an integer from `low` to `high`."""
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        raise InvalidRequest(path, "is not an integer in the allowed range", f"use {low} to {high}")
    return value


def _parse_on_preempt(name: str) -> AllocateRequest.OnPreempt.ValueType:
    """Map the option to its enum value. The default, "end", leaves the field unset."""
    return _ON_PREEMPT[parse_keyword(name, _ON_PREEMPT, field="on_preempt")]


def check_bool(value: bool, path: str) -> bool:
    """Require True or False."""
    if not isinstance(value, bool):
        raise InvalidRequest(
            path, f"must be a bool, not {type(value).__name__}", "use True or False"
        )
    return value
