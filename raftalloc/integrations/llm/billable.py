"""The facts about a call from which its price is computed."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from raftalloc.integrations.llm.payload import JsonObject

NANOS_PER_DOLLAR: Final = 10**9


class Counts(NamedTuple):
    """The disjoint counts of a `TokenUsage`."""

    input: int
    output: int
    cache_read: int = 0
    cache_write: int = 0
    cache_write_1h: int = 0


@dataclass(slots=True)
class Details:
    """The facts about a call, besides its counts, that affect its price.

    Attributes:
        model: The model that answered.
        tier: The key and value of a service tier with its own prices.
        units: Further usage, such as audio tokens or searches, by its name in genai-prices.
        parts: The shares of the counts that are priced apart, each with its model if that differs.
        usage: The latest usage object, which may have the provider's cost.
        has_unpriced_part: Whether the provider charges for something that it does not count.
    """

    model: str = ""
    tier: tuple[str, str] | None = None
    units: dict[str, float] = field(default_factory=dict)
    parts: list[tuple[str, Counts]] = field(default_factory=list)
    usage: JsonObject = field(default_factory=dict)
    has_unpriced_part: bool = False

    @property
    def fits_flat_prices(self) -> bool:
        """Whether one model's price for each dimension gives the exact bill."""
        if not (self.units or self.parts):
            return not (self.tier or self.has_unpriced_part)
        has_surcharge = any("audio" in name or "tokens" not in name for name in self.units)
        has_other_model = any(model for model, _ in self.parts)
        return not (self.tier or has_surcharge or has_other_model or self.has_unpriced_part)
