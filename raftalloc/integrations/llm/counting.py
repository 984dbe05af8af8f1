"""Count a call against rate limits as its provider does. This differs from the bill."""

import functools
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.integrations.llm.estimate import Tokens, output_limit
from raftalloc.integrations.llm.providers import OutputLimit, Provider

if TYPE_CHECKING:
    from raftalloc import TokenUsage
    from raftalloc.integrations.llm.payload import JsonObject


class Charge(NamedTuple):
    """A cost in the token dimensions of a rate limit."""

    tokens: int = 0
    input_tokens: int = 0
    output_tokens: int = 0


@dataclass(frozen=True, slots=True)
class Counting:
    """A provider's rules for one request.

    Attributes:
        reserves_output: Whether output counts on arrival, instead of as it is generated.
        counts_output: Whether output is part of the total.
        counts_cache_reads: Whether cached input counts.
        minimum_tokens: The total that stays charged, however little the call uses.
        output_weight: The times that each generated token counts in the total.
    """

    reserves_output: bool
    counts_output: bool
    counts_cache_reads: bool
    minimum_tokens: int
    output_weight: int

    def on_admission(self, estimate: Tokens, cached_share: float) -> Charge:
        # One token is enough to make the call wait while a bucket is in debt.
        uncached = max(round(estimate.input * (1 - cached_share)), min(estimate.input, 1))
        output = estimate.output if self.reserves_output else min(estimate.output, 1)
        total = uncached + output if self.counts_output else uncached
        return Charge(total, uncached, output)

    def on_settlement(self, usage: TokenUsage) -> Charge:
        counted = usage.input + usage.cache_write + usage.cache_write_1h
        if self.counts_cache_reads:
            counted += usage.cache_read
        total = counted + usage.output * self.output_weight if self.counts_output else counted
        return Charge(max(total, self.minimum_tokens), counted, usage.output)


def choose_counting(
    provider: Provider,
    model: str,
    body: JsonObject,
    estimate: Tokens,
    *,
    count_max_tokens: bool | None,
) -> Counting:
    """Apply a provider's rules to a request. `count_max_tokens` overrides its rule for the output limit."""
    rule = provider.output_limit
    if count_max_tokens is False:
        rule = OutputLimit.IGNORED
    elif count_max_tokens and rule is not OutputLimit.ADDED:
        rule = OutputLimit.MINIMUM
    reserves_output = rule is not OutputLimit.IGNORED
    minimum = 0
    if reserves_output and rule is not OutputLimit.RESERVED:
        minimum = min(output_limit(body), estimate.output)
    if minimum and rule is OutputLimit.ADDED:
        minimum += estimate.input
    counts_output = provider.counts_output or reserves_output
    counts_reads = provider.counts_cache_reads and re.search(provider.counts_cache_reads, model)
    weight = _output_weight(provider.output_weights, model) if provider.output_weights else 1
    return Counting(reserves_output, counts_output, bool(counts_reads), minimum, weight)


@functools.lru_cache(256)
def _output_weight(weights: tuple[tuple[str, int], ...], model: str) -> int:
    return next((weight for pattern, weight in weights if re.search(pattern, model)), 1)
