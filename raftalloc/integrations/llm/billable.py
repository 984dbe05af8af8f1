"""The facts about a call from which its price is computed."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from raftalloc.integrations.llm.payload import JsonObject

NANOS_PER_DOLLAR: Final = 10**9
# The units of hosted tools' fees. The first two are names in genai-prices.
WEB_SEARCHES: Final = "web_searches"
STORAGE_SEARCHES: Final = "storage_searches"
IMAGES: Final = "images"
IMAGE_STAND_IN: Final = "gpt-image-2"
"""The model whose prices apply to an image tool whose own model is not named or not listed."""
_FLAT_UNITS: Final = frozenset(
    ("input_image_tokens", "cache_image_read_tokens", "output_reasoning_tokens")
)
"""Nearly all models price these as text."""


class Counts(NamedTuple):
    """The disjoint counts of a `TokenUsage`."""

    input: int
    output: int
    cache_read: int = 0
    cache_write: int = 0
    cache_write_1h: int = 0


class Part(NamedTuple):
    """Usage that a call's main counts leave out, and that is priced apart.

    Attributes:
        model: Its model, if that is not the call's.
        units: See `Details`.
        stand_in: The model whose prices estimate it, if its own has none.
    """

    model: str
    counts: Counts
    units: dict[str, float]
    stand_in: str = ""


@dataclass(slots=True)
class Details:
    """The facts about a call, besides its counts, that affect its price.

    Attributes:
        model: The model that answered.
        tier: The key and value of a service tier with its own prices.
        units: Further usage, such as audio tokens or searches, by its name in genai-prices.
        parts: The shares of the counts that are priced apart.
        usage: The latest usage object, which may have the provider's cost.
        has_unpriced_part: Whether the provider may charge for something that was not read.
        unseen_tokens: Only for a hold, which takes the highest prices that the call may pay: the
            input tokens that may be media.
    """

    model: str = ""
    tier: tuple[str, str] | None = None
    units: dict[str, float] = field(default_factory=dict)
    parts: list[Part] = field(default_factory=list)
    usage: JsonObject = field(default_factory=dict)
    has_unpriced_part: bool = False
    unseen_tokens: int | None = None

    @property
    def fits_flat_prices(self) -> bool:
        """Whether one model's price for each dimension gives the exact bill."""
        if not (self.units or self.parts):
            return not (self.tier or self.has_unpriced_part)
        has_surcharge = not _FLAT_UNITS.issuperset(self.units)
        has_other_model = any(part.model for part in self.parts)
        return not (self.tier or has_surcharge or has_other_model or self.has_unpriced_part)
