"""The pydantic schema of the set-up sections. It checks shapes; the API's parsers check values."""

from datetime import date
from typing import Annotated, Any

from pydantic import (
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    WithJsonSchema,
)

from raftalloc.config.schema.types import (
    NULL_IS_EMPTY,
    Invalid,
    Labels,
    NamedSettings,
    Settings,
    Table,
    check_text,
)
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import parse_bool
from raftalloc.values.rates import COUNT_MAX, parse_count


def _to_text(value: object) -> str:
    """Accept an unquoted number or date where text is meant."""
    is_scalar = isinstance(value, int | float | date) and not isinstance(value, bool)
    return check_text(str(value) if is_scalar else value)


def _to_list(value: object) -> object:
    return value if isinstance(value, list) else [] if value is None else [value]


def _to_count(value: object) -> int:
    try:
        count = parse_count(str(value), field="")
    except InvalidRequest as error:
        raise Invalid(error.problem, "use a whole number") from None
    if count.denominator != 1 or not 0 <= count <= COUNT_MAX:
        raise Invalid(
            f"{value!r:.60} is not a valid count", f"use a whole number from 0 to {COUNT_MAX}"
        )
    return int(count)


def _to_policy(value: object) -> object:
    try:
        return value if isinstance(value, dict) else parse_bool(value, field="")
    except InvalidRequest as error:
        raise Invalid(error.problem, "use true, false or a table of settings") from None


Text = Annotated[str, PlainValidator(_to_text), WithJsonSchema({"type": ["string", "number"]})]
Count = Annotated[int, PlainValidator(_to_count), WithJsonSchema({"type": ["string", "integer"]})]
Texts = Annotated[list[Text], BeforeValidator(_to_list, json_schema_input_type=Text | list[Text])]
Counts = Annotated[
    list[Count], BeforeValidator(_to_list, json_schema_input_type=Count | list[Count])
]
Policy = Annotated[Any, BeforeValidator(_to_policy)]


class Provider(Table):
    """A source of cluster-wide resources. Any other key is a resource kind and its capacity."""

    model_config = ConfigDict(extra="allow")
    attributes: Labels = Field(
        default={}, description="Matched by constraints. `pool` puts it in a pool."
    )
    taints: Labels = Field(default={})
    soft_taints: Labels = Field(default={})


class Node(Provider):
    """A machine. Any other key is a resource kind and its capacity."""

    gpu_model: Texts = Field(
        default=[], description="The model of all GPUs, or a list with one per GPU."
    )


class Pool(Table):
    """A pool of nodes. With a template, it is elastic."""

    policy: Text = Field(
        default="", description="The placement policy, such as best_fit or spread."
    )
    dedicated_to: Texts = Field(default=[], description="The quotas that may use it. Default: all.")
    template: Node = Field(default_factory=Node)
    min_nodes: Count = 0
    max_nodes: Count = 0
    cooldown: Text = ""
    startup_timeout: Text = ""
    preference: Count = 0
    consolidate: bool = False


class RateLimit(Table):
    """Rates such as 600/min, or lists with one rate for each period."""

    requests: Texts = Field(default=[])
    tokens: Texts = Field(default=[])
    input_tokens: Texts = Field(default=[])
    output_tokens: Texts = Field(default=[])
    burst: Annotated[dict[str, Counts], NULL_IS_EMPTY] = Field(
        default={}, description="Bucket sizes, from the shortest period on."
    )
    concurrency: Count = 0
    own_account: bool = False
    fallback_percent: Count = 0
    fallback_clients: Count = 0


class EachAgentRateLimit(RateLimit):
    """The rate limit that each agent has for itself."""

    nested: bool = Field(
        default=False,
        description="Apply beside a higher quota's limit for each agent. If omitted, a limit keeps its setting.",
    )


class SharedRateLimit(RateLimit):
    """The rate limit on a group's total, and the one that each of its agents has for itself."""

    each_agent: EachAgentRateLimit = Field(default_factory=EachAgentRateLimit)


class QuotaRateLimit(SharedRateLimit):
    """The rate limits of one quota."""

    implicit: bool = Field(default=False, description="Accept a quota that is not defined.")


class ProviderRateLimit(SharedRateLimit):
    """The rate limit of an API, and those of single quotas and agents under it."""

    breaker: Policy = True
    adaptive: Policy = True
    quotas: Annotated[dict[str, QuotaRateLimit], NULL_IS_EMPTY] = Field(default={})
    agents: Annotated[dict[str, RateLimit], NULL_IS_EMPTY] = Field(default={})


class Reservation(Table):
    """A named reservation. The keys are the arguments of `reserve_resources`."""

    agent_type: Text = Field(
        "", description="The quota that is charged, and whose agents may draw."
    )
    agent_id: Text = ""
    workflow_id: Text = Field(default="", description="Default: the reservation's name.")
    resources: Settings = Field(default={}, description="Amounts per node.")
    nodes: Text = Field(default="", description="A number of nodes, or `all`.")
    priority: Text = ""
    start_time: Text = Field(default="", description="A date, or `earliest`.")
    earliest: bool = False
    duration: Text = ""
    standing: bool = False
    tentative: bool = Field(default=False, description="Accept it over work that has no end.")
    cron: Text = ""
    timezone: Text = ""
    on_trigger: Text = ""
    on_workflow_start: Text = ""
    on_workflow_end: Text = ""
    expires_after: Text = Field(default="", description="Counts from the reservation's creation.")
    idle_timeout: Text = ""
    pool: Text = ""
    gpu_models: Texts = Field(default=[])
    constraints: Any = None
    shared_with: Texts = Field(default=[])
    owner: Text = Field(
        default="",
        description="Creates the reservation for another principal. Without the permission `manage-access`, the "
        "caller becomes the owner instead.",
    )
    limited_protection: bool = Field(
        default=False, description="Apply the limit on its owner's reserved time."
    )


class Binding(Table):
    """A role, optionally confined to a quota subtree or a pool."""

    role: Text
    quota: Text = ""
    implicit: bool = Field(default=False, description="Accept a quota that is not defined.")
    pool: Text = ""
    max_priority: Text = ""


def _to_bindings(value: Any) -> object:
    listed: Any = _to_list(value)
    return [{"role": each} if isinstance(each, str) else each for each in listed]


Bindings = Annotated[
    list[Binding],
    BeforeValidator(_to_bindings, json_schema_input_type=str | Binding | list[str | Binding]),
]


class PrincipalLimits(Table):
    """Limits on one principal. 0 means no limit."""

    sessions: Count = 0
    keys: Count = 0
    pending: Count = 0
    watchers: Count = 0
    calls_per_second: Count = 0


class RevokedCertificate(Table):
    """A certificate that the cluster refuses."""

    serial: str = Field(
        description="In hexadecimal, and quoted so that it is not read as a number."
    )
    reason: Text = ""


class Prices(Table):
    """The prices of resources and API tokens."""

    currency: Text = ""
    timezone: Text = Field(
        default="", description="Of billing months and calendar budgets. Defaults to UTC."
    )
    rates: Settings = Field(
        default={}, description="Per unit-hour, by KIND or KIND:CLASS. A month is 730 hours."
    )
    token_rates: NamedSettings = Field(
        default={}, description="Per million, by API, optional model and dimension."
    )
    discounts: Settings = Field(
        default={}, description="Percentages off list prices, by API, such as `{openai: 15%}`."
    )
    changes: NamedSettings = Field(
        default={},
        description="The rates, token_rates and discounts that apply from each date. The value `ended` ends a price. "
        "A date is midnight UTC unless it names a zone, as in `2027-02-01 00:00 Europe/Berlin`.",
    )


class CustomRoles(Table):
    """The part of `roles` that is replicated."""

    custom: Annotated[dict[str, Texts], NULL_IS_EMPTY] = Field(
        default={}, description="The permissions of each custom role."
    )


class Setup(Table):
    """The top-level keys that hold only replicated settings."""

    nodes: Annotated[dict[str, Node], NULL_IS_EMPTY] = Field(
        default={}, description="Machines and their capacities, by name."
    )
    providers: Annotated[dict[str, Provider], NULL_IS_EMPTY] = Field(
        default={}, description="Sources of cluster-wide resources, by name."
    )
    pools: Annotated[dict[str, Pool], NULL_IS_EMPTY] = Field(
        default={}, description="Pools of nodes, by name."
    )
    quotas: NamedSettings = Field(
        default={}, description="The settings of quotas and budgets, by name."
    )
    rate_limits: Annotated[dict[str, ProviderRateLimit], NULL_IS_EMPTY] = Field(
        default={},
        description="The arguments of `set_rate_limit`, by API. To limit a quota that the file does not define, give "
        "its table under `quotas` the key `implicit: true`.",
    )
    reservations: Annotated[dict[str, Reservation], NULL_IS_EMPTY] = Field(
        default={}, description="Reservations, each under its `NAME` or `QUOTA/NAME`."
    )
    prices: Prices = Field(
        default_factory=Prices, description="Prices, discounts and their changes."
    )
    bindings: Annotated[dict[str, Bindings], NULL_IS_EMPTY] = Field(
        default={},
        description="The roles of each principal, as in `raftalloc auth`. A binding can also have a `pool`. A new "
        "binding's `quota` must be defined in the file or the cluster, unless the binding has `implicit: "
        "true`.",
    )
    default_role: Text = Field(
        "", description="The role of certificates without a binding, or `none`."
    )
    principal_limits: Annotated[dict[str, PrincipalLimits], NULL_IS_EMPTY] = Field(
        default={}, description="The limits on each principal, as in `raftalloc auth limit`."
    )
    former_principals: Texts = Field(
        default=[],
        description="Principals whose last binding was removed, and which do not get the default role. They are never"
        " pruned.",
    )
    revoked_certificates: list[RevokedCertificate] = Field(
        default=[],
        description="A list of tables, each with a quoted `serial` and an optional `reason`. They are never pruned.",
    )
