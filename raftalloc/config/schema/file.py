"""The pydantic schema of a configuration file, in any format.

Importing pydantic is slow, so import this module only where a file is validated. The option
sections are derived from the dataclasses in `options`. Quota settings and capacities are checked
later, by the parsers that the API uses.
"""

from collections.abc import Callable, Mapping
from dataclasses import fields
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, Self

from pydantic import (
    ConfigDict,
    Field,
    PlainValidator,
    ValidationError,
    WithJsonSchema,
    create_model,
    model_validator,
)

from raftalloc.config.options import NAME_PATTERN, SECTIONS, WEIGHT_MAX, Address
from raftalloc.config.schema.setup import CustomRoles, Setup
from raftalloc.config.schema.types import (
    NULL_IS_EMPTY,
    Invalid,
    NamedSettings,
    Percent,
    Table,
    check_choice,
    check_optional_text,
    check_text,
    integer,
)
from raftalloc.errors import InvalidRequest
from raftalloc.security.names import is_host_name, is_ip_address
from raftalloc.values.rates import PER, parse_rate
from raftalloc.values.settings import Order, choice_names

if TYPE_CHECKING:
    from raftalloc.config.source import Source

_NOT_A_TABLE: Final = ("is not a table", "list its settings below it, one key per line")
_MESSAGES: Final = {
    "model_type": _NOT_A_TABLE,
    "dict_type": _NOT_A_TABLE,
    "list_type": ("must be a list", 'use the form ["a", "b"]'),
    "missing": ("is required", "add it"),
}


def _weighted_choice(choices: tuple[str, ...], value: object) -> str:
    """Accept one choice, or several with weights, as in `fgd=2,spread=1`."""
    if not isinstance(value, str) or "=" not in value:
        return check_choice(choices, value)
    weights: dict[str, str] = {}
    for part in value.replace(" ", "").split(","):
        word, _, weight = part.partition("=")
        name = check_choice(choices, word)
        if weight.lstrip("0") not in map(str, range(1, WEIGHT_MAX + 1)):
            problem = f"{name} needs a weight from 1 to {WEIGHT_MAX}"
            raise Invalid(problem, 'use the form "fgd=2,spread=1"')
        if name in weights:
            raise Invalid(f"{value!r:.60} repeats a policy", "list each policy once")
        weights[name] = weight
    return ",".join(map("=".join, weights.items()))


def _name(value: object) -> str:
    """Require a name that is safe as a directory name."""
    if not NAME_PATTERN.fullmatch(name := check_text(value)):
        remedy = "use up to 64 letters, digits, '-' and '_', starting with a letter or digit"
        raise Invalid(f"{value!r:.60} is not a valid name", remedy)
    return name


def _address(value: object) -> str:
    try:
        address = Address.parse(str(value))
    except ValueError:
        problem = f"{value!r:.60} is not a valid address"
        raise Invalid(problem, 'use the form "127.0.0.1:PORT"') from None
    if not (is_ip_address(address.host) or is_host_name(address.host)):
        problem = f"host {address.host!r:.60} is not an IP address or DNS name"
        raise Invalid(problem, f'use an address such as "127.0.0.1:{address.port}"')
    if not 1 <= address.port <= 65_535:
        raise Invalid(f"port {address.port} is out of range", "use 1 to 65535")
    return str(address)


def _rate(value: object) -> str:
    """Accept a rate, or a number of requests per minute."""
    text = str(value) if PER.search(str(value)) else f"{value}/min"
    try:
        return str(parse_rate(text, field=""))
    except InvalidRequest as error:
        raise Invalid(error.problem, error.remedy) from None


Name = Annotated[str, PlainValidator(_name)]
HostPort = Annotated[str, PlainValidator(_address)]


class Cluster(Table):
    """`cluster`: the cluster's identity."""

    id: Name = ""


class Replica(Table):
    """`replicas.NAME`: one initial Raft member."""

    grpc: HostPort
    raft: HostPort
    http: HostPort
    token_grpc: HostPort | None = None
    grpc_listen: HostPort | None = None
    raft_listen: HostPort | None = None


class SchedulingPolicy(Table):
    """`policies.scheduling`."""

    algorithm: Annotated[str, PlainValidator(partial(check_choice, choice_names(Order)))] = Field(
        default="", description="Sets `queue.order`."
    )
    preemption_enabled: bool = Field(
        default=False, description="Sets `queue.preemption` to `lower_priority` or `none`."
    )
    backfill_enabled: bool = Field(
        default=True, description="Sets `queue.backfill` to `conservative` or `none`."
    )


class QuotaPolicy(Table):
    """`policies.quotas`: defaults for the quota settings of the same names."""

    enforcement: Any = Field(default=None, description="`strict` or `soft`.")
    burst_allowance: Any = Field(
        default=None, description="Multiplies limits during a burst, and turns on `queue.reclaim`."
    )
    burst_period: Any = Field(default=None, description="The longest burst. Default: 5 minutes.")
    burst_priority: Any = Field(
        default=None, description="The lowest priority that may burst. Default: `critical`."
    )
    grace_period: Any = Field(
        default=None,
        description="Seconds, or a duration, until usage above a limit is preempted. It turns on `queue.reclaim`.",
    )


class ThrottlingPolicy(Table):
    """`policies.throttling`."""

    enabled: bool = Field(
        default=True, description="`false` turns off the other three throttling keys."
    )
    cpu_threshold: Percent = Field(
        default=0,
        description="Measured percent of CPU above which a node accepts only critical work.",
    )
    memory_threshold: Percent = Field(default=0, description="The same for memory.")
    api_rate_limit: Annotated[str, PlainValidator(_rate)] = Field(
        default="",
        description="Requests per minute, or a rate. It is the rate limit of each declared `api_quota` provider, and "
        "of any other that is registered without one. `rate_limits` overrides it.",
    )


class Policies(Table):
    """`policies`: scheduling, quota defaults and throttling."""

    scheduling: SchedulingPolicy = Field(default_factory=SchedulingPolicy)
    quotas: QuotaPolicy = Field(default_factory=QuotaPolicy)
    throttling: ThrottlingPolicy = Field(default_factory=ThrottlingPolicy)


class _GlobalQuota(Table):
    model_config = ConfigDict(extra="allow")
    unknown_agent_types: Annotated[
        str, PlainValidator(partial(check_choice, ("accept", "refuse")))
    ] = ""


class _QuotaTables(Table):
    root: _GlobalQuota = Field(default_factory=_GlobalQuota, alias="global")
    teams: NamedSettings = Field({})
    projects: NamedSettings = Field({})
    agent_types: NamedSettings = Field({})


class _RaftTiming(Table):
    heartbeat_ms: int
    election_min_ms: int
    election_max_ms: int

    @model_validator(mode="after")
    def _check_timing(self) -> Self:
        low = self.election_min_ms
        high = self.election_max_ms
        if high <= low:
            problem = f"{high} must be greater than election_min_ms ({low})"
            remedy = "increase it so that election timeouts can be randomized"
            raise Invalid(problem, remedy, "election_max_ms")
        if low <= 3 * self.heartbeat_ms:
            problem = f"{low} must be more than 3 times heartbeat_ms ({self.heartbeat_ms})"
            raise Invalid(problem, "increase it or reduce heartbeat_ms", "election_min_ms")
        return self


def _option_type(default: object, allowed: Mapping[str, Any]) -> Any:
    if isinstance(default, int):
        return integer(allowed["low"], allowed["high"])
    check: Callable[[object], str] = check_text if default else check_optional_text
    if allowed["choices"]:
        check = partial(
            _weighted_choice if allowed["weighted"] else check_choice, allowed["choices"]
        )
    hints = {"type": "string", "examples": list(allowed["choices"])}
    return Annotated[str, PlainValidator(check), WithJsonSchema(hints)]


def _section_field(name: str) -> Any:
    options: dict[str, Any] = {
        option.name: (_option_type(option.default, option.metadata), option.default)
        for option in fields(SECTIONS[name])
    }
    bases: dict[str, type[Table]] = {
        "limits": _QuotaTables,
        "raft": _RaftTiming,
        "roles": CustomRoles,
    }
    return create_model(name, __base__=bases.get(name, Table), **options), None


class _Declarations(Setup):
    include: Any = None  # Already merged by `Source`; listed for spelling hints.
    overrides: Any = None
    cluster: Cluster = Field(default_factory=Cluster)
    replicas: Annotated[dict[Name, Replica], NULL_IS_EMPTY] = Field({})
    policies: Policies = Field(default_factory=Policies)


ConfigFile: Final = create_model(
    "ConfigFile", __base__=_Declarations, **{name: _section_field(name) for name in SECTIONS}
)


class QuotaFile(Table):
    """The input of `raftalloc quota apply`."""

    quotas: NamedSettings = Field({})
    deleted: list[Annotated[str, Field(coerce_numbers_to_str=True)]] = Field([])


def validate(schema: type[Table], source: Source) -> dict[str, Any]:
    """Return the values that `source` sets, in canonical form. Raises ConfigError."""
    try:
        return schema.model_validate(source.values(SECTIONS)).model_dump(
            by_alias=True, exclude_unset=True
        )
    except ValidationError as failure:
        error = failure.errors()[0]
    path = tuple(str(key) for key in error["loc"] if key != "[key]")
    cause = error.get("ctx", {}).get("error")
    if isinstance(cause, Invalid):
        raise source.error((*path, *cause.keys), cause.problem, cause.remedy)
    generic = f"{error['input']!r:.60} is not valid", error["msg"].replace("Input", "it", 1)
    raise source.error(path, *_MESSAGES.get(error["type"], generic))
