"""`TokenUsage`, the tokens that a provider bills for one call."""

from dataclasses import dataclass
from typing import NamedTuple

from raftalloc.client.model.rate_limits import check_count
from raftalloc.errors import InvalidRequest
from raftalloc.values.rates import COUNT_MAX


@dataclass(frozen=True, slots=True)
class TokenUsage:
    """The tokens that a provider bills for one call. Each token is in exactly one count.

    Attributes:
        input: Input tokens that were neither read from the cache nor written to it.
        output: Output tokens, including reasoning.
        cache_read: Input tokens read from the provider's cache.
        cache_write: Input tokens written to it.
        cache_write_1h: Input tokens written to it for an hour, where that has its own price.
        estimated: Whether the counts are a guess, because the provider reported none.
        cost_nanos: The call's cost in billionths of a US dollar, if it is known. It replaces the
            model's list prices if those are imported, but not a price that was set for the model.
        unmetered: Whether the call has a cost that its response does not report, as a batch job
            does. Reports then list its cost as unknown, unless a request price covers it.

    Raises:
        InvalidRequest: A count is not a whole number from 0 to 10^12.
    """

    input: int = 0
    output: int = 0
    cache_read: int = 0
    cache_write: int = 0
    cache_write_1h: int = 0
    estimated: bool = False
    cost_nanos: int | None = None
    unmetered: bool = False

    def __post_init__(self) -> None:
        for name in ("input", "output", "cache_read", "cache_write", "cache_write_1h"):
            count = getattr(self, name)
            if type(count) is not int or not 0 <= count <= COUNT_MAX:
                object.__setattr__(self, name, check_count(count, f"usage.{name}", 0))
        nanos = self.cost_nanos
        if nanos is not None and (type(nanos) is not int or not 0 <= nanos <= COUNT_MAX):
            object.__setattr__(self, "cost_nanos", check_count(nanos, "usage.cost_nanos", 0))
        if not isinstance(self.estimated, bool):
            raise InvalidRequest("usage.estimated", "is not a boolean", "pass True or False")
        if not isinstance(self.unmetered, bool):
            raise InvalidRequest("usage.unmetered", "is not a boolean", "pass True or False")


@dataclass(frozen=True, slots=True)
class BilledElsewhere(TokenUsage):
    """The usage of a call whose request and tokens are billed under another model."""


class UsageRange(NamedTuple):
    """The estimates for a call that will report its progress.

    Attributes:
        held: The amount that budgets keep free while the call runs.
        least: The amount that they must be able to pay for it to start.
        start: The bill if this process dies before it reports any progress.
    """

    held: TokenUsage
    least: TokenUsage
    start: TokenUsage
