"""The facts about a call from which its price is computed."""

import enum
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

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
_FLAT_UNITS_AND_FEES: Final = _FLAT_UNITS | {WEB_SEARCHES, STORAGE_SEARCHES}


def always_searches(model: str) -> bool:
    """Check for a model that searches the web on every call, without reporting it."""
    return "-search-" in model


class Endpoint(enum.Enum):
    """The kind of API that was called, where that affects the price."""

    OTHER = enum.auto()
    IMAGES = enum.auto()
    DECISIONS = enum.auto()


class Counts(NamedTuple):
    """The disjoint counts of a `TokenUsage`."""

    input: int
    output: int
    cache_read: int = 0
    cache_write: int = 0
    cache_write_1h: int = 0

    @property
    def prompt(self) -> int:
        return sum(self) - self.output

    def less(self, other: Counts) -> Counts:
        return Counts(*(max(0, whole - share) for whole, share in zip(self, other, strict=True)))

    def only(self, kinds: frozenset[str]) -> Counts:
        """Keep the fields that `kinds` names."""
        pairs = zip(self._fields, self, strict=True)
        return Counts(*(count if kind in kinds else 0 for kind, count in pairs))


NO_TOKENS: Final = Counts(0, 0)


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
        endpoint: The API that was called.
        requests: The number of calls that the counts sum. They are taken to be alike.
        cost_nanos: The whole cost, if the program stated it.
    """

    model: str = ""
    tier: tuple[str, str] | None = None
    units: dict[str, float] = field(default_factory=dict)
    parts: list[Part] = field(default_factory=list)
    usage: dict[str, Any] = field(default_factory=dict)
    has_unpriced_part: bool = False
    unseen_tokens: int | None = None
    endpoint: Endpoint = Endpoint.OTHER
    requests: int = 1
    cost_nanos: int | None = None

    @property
    def has_flat_tokens(self) -> bool:
        """Whether no token has a surcharge for its tier or its medium."""
        return not self.tier and _FLAT_UNITS_AND_FEES.issuperset(self.units)

    @property
    def fits_flat_prices(self) -> bool:
        """Whether one model's price for each dimension gives the exact bill."""
        if not (self.units or self.parts):
            return not (self.tier or self.has_unpriced_part)
        has_surcharge = not _FLAT_UNITS.issuperset(self.units)
        has_other_model = any(part.model for part in self.parts)
        return not (self.tier or has_surcharge or has_other_model or self.has_unpriced_part)
