"""The fields of a quota's `Allowance` message, each described once.

CLI flags, quota file keys, diff rows, validation and conversion are derived from `FIELDS`. To add a field of an
existing type, add it to the message, to the stored record and to this table. Keys and flags are public API.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from raftalloc.api.v1 import types_pb2
from raftalloc.core.model.quantities import DURATION_MS_MAX

_COUNT_MAX: Final = 1 << 62


class FieldType(Enum):
    """The type and unit of a value in the message. Determines how it is parsed, validated and displayed."""

    AMOUNTS = auto()  # canonical units by resource kind
    COUNT = auto()  # allocations
    DURATION = auto()  # milliseconds
    MULTIPLIER = auto()  # thousandths of a limit: 0, or at least 1000
    PRIORITY = auto()
    ENFORCEMENT = auto()  # true for "soft", false for "strict"
    BOOLEAN = auto()
    BUDGETS = auto()
    ADJUSTMENTS = auto()
    MODELS = auto()  # shell patterns


@dataclass(frozen=True, slots=True)
class QuotaField:
    """One quota setting.

    Attributes:
        name: Field name in the protobuf message.
        type: Type and unit of the value.
        flag: Option of `raftalloc quota set`.
        label: Row label in `quota show` and `quota diff`.
        help: Help text of the option.
        maximum: Inclusive upper bound of an integer field. The lower bound is 0.
        written_as: Key in quota files, if it differs from `name`.
        stored_as: Attribute of the stored record, if it differs from `name`.
    """

    name: str
    type: FieldType
    flag: str
    label: str
    help: str
    maximum: int = 0
    written_as: str = ""
    stored_as: str = ""

    @property
    def key(self) -> str:
        """The key in quota files and cluster.toml."""
        return self.written_as or self.name

    @property
    def attribute(self) -> str:
        """The attribute of the stored record."""
        return self.stored_as or self.name


FIELDS: Final = (
    QuotaField(
        "nominal",
        FieldType.AMOUNTS,
        flag="--nominal",
        label="nominal",
        help="Nominal quota, usable without borrowing. Repeat for each resource kind.",
    ),
    QuotaField(
        "nominal_from_parent",
        FieldType.BOOLEAN,
        flag="--nominal-from-parent/--no-nominal-from-parent",
        label="nominal from parent",
        help="Take the nominal quota out of the parent's, instead of adding to it.",
    ),
    QuotaField(
        "borrowing_limits",
        FieldType.AMOUNTS,
        flag="--borrowing-limit",
        label="borrowing limit",
        help="Maximum amount to borrow above the nominal quota.",
        stored_as="borrowing",
    ),
    QuotaField(
        "lending_limits",
        FieldType.AMOUNTS,
        flag="--lending-limit",
        label="lending limit",
        help="Maximum amount of unused nominal quota to lend.",
        stored_as="lending",
    ),
    QuotaField(
        "agent_limits",
        FieldType.AMOUNTS,
        flag="--agent-limit",
        label="per agent",
        help="Maximum amount that each agent may hold under this quota. For calls, use `limit set --each-agent`.",
    ),
    QuotaField(
        "allocations_max",
        FieldType.COUNT,
        flag="--allocations",
        label="allocations",
        help="Maximum number of live allocations.",
        maximum=_COUNT_MAX,
    ),
    QuotaField(
        "agent_allocations_max",
        FieldType.COUNT,
        flag="--agent-allocations",
        label="allocations per agent",
        help="Maximum number of live allocations per agent.",
        maximum=_COUNT_MAX,
    ),
    QuotaField(
        "nested_agent_limits",
        FieldType.BOOLEAN,
        flag="--nested-agent-limits/--no-nested-agent-limits",
        label="nested agent limits",
        help="Keep the inherited per-agent limits in force, instead of overriding them.",
    ),
    QuotaField(
        "default_duration_ms",
        FieldType.DURATION,
        flag="--default-duration",
        label="default duration",
        help="Duration of a request that names none, such as 1h. Child quotas inherit it.",
        maximum=DURATION_MS_MAX,
        written_as="default_duration",
    ),
    QuotaField(
        "max_duration_ms",
        FieldType.DURATION,
        flag="--max-duration",
        label="maximum duration",
        help="Longest duration of a request with its extensions, under this quota and its children.",
        maximum=DURATION_MS_MAX,
        written_as="max_duration",
    ),
    QuotaField(
        "gpu_idle_timeout_ms",
        FieldType.DURATION,
        flag="--gpu-idle-timeout",
        label="GPU idle timeout",
        help="Preempt work whose GPUs have all been idle this long, from 1m. Child quotas inherit it.",
        maximum=DURATION_MS_MAX,
        written_as="gpu_idle_timeout",
    ),
    QuotaField(
        "grace_ms",
        FieldType.DURATION,
        flag="--grace",
        label="grace",
        help="Time that usage may stay over quota before it is reclaimed, such as 5m.",
        maximum=DURATION_MS_MAX,
        written_as="grace_period",
    ),
    QuotaField(
        "burst",
        FieldType.MULTIPLIER,
        flag="--burst",
        label="burst",
        help="Multiplier on the limits during a burst, such as 1.5. Requires --burst-for.",
        maximum=100_000,
        written_as="burst_allowance",
    ),
    QuotaField(
        "burst_ms",
        FieldType.DURATION,
        flag="--burst-for",
        label="burst period",
        help="Maximum duration of a burst.",
        maximum=DURATION_MS_MAX,
        written_as="burst_period",
    ),
    QuotaField(
        "burst_priority",
        FieldType.PRIORITY,
        flag="--burst-priority",
        label="burst priority",
        help="Lowest priority that may burst: low, medium, high or critical.",
        maximum=types_pb2.PRIORITY_CRITICAL,
    ),
    QuotaField(
        "soft",
        FieldType.ENFORCEMENT,
        flag="--enforcement",
        label="enforcement",
        help="With soft, grant requests that exceed the quota and record the violation.",
        written_as="enforcement",
    ),
    QuotaField(
        "budgets",
        FieldType.BUDGETS,
        flag="--budget",
        label="budget",
        help="Consumption limit per day, week, month or rolling window such as 5h: gpu=100h/month,"
        " api_quota=50000/day, cost=500/month, tokens.openai=20000000/day. When it runs out,"
        " running work without a duration is preempted. Append ,refuse to let running work continue, or"
        " ,preempt to end work with a duration too. Non-preemptible work always continues.",
    ),
    QuotaField(
        "workflow_budgets",
        FieldType.BUDGETS,
        flag="--workflow-budget",
        label="workflow budget",
        help="A budget for each workflow under this quota. Without a period, as in cost=5, it lasts"
        " until the workflow has spent nothing for 24 hours.",
    ),
    QuotaField(
        "models",
        FieldType.MODELS,
        flag="--models",
        label="models",
        help="Allow LLM calls only to these models, under this quota and its children: 'gpt-5*,claude-*'."
        " This replaces the list, and `any` clears it.",
    ),
    QuotaField(
        "adjustments",
        FieldType.ADJUSTMENTS,
        flag="--adjustment",
        label="adjustment",
        help="Automatic adjustment rule: busy='waits>5m: weight+20%, for=10m' (see quota rule add).",
    ),
    QuotaField(
        "refuse_unknown",
        FieldType.BOOLEAN,
        flag="--refuse-unknown/--accept-unknown",
        label="refuse unknown agent types",
        help="Reject or accept allocations and calls of agent types without a quota. Only for the quota `default`.",
    ),
)
"""In display order."""
