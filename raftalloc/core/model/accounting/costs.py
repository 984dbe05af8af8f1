"""Prices and holders' use reports. The storage rules of `commands` and `events` apply."""

from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.quantities import Vector

PRICES_MAX: Final = 1_000
TOKEN_PRICES_MAX: Final = 10_000
PRICE_DATES_MAX: Final = 2_000
"""Distinct effective times in a price list. A report reads the rollups once for each in its period."""
LIST: Final = "list"
"""The dimension of an entry that has no price, and only names the source of a provider's list prices."""
NAMES: Final = "names"
"""The dimension of an imported entry that has no price, and only the pattern of a model's names."""
DISCOUNT: Final = "discount"
"""The dimension of the part of a provider's list prices that is not charged, in units of 10^-12."""
LIST_CURRENCIES: Final = ("USD", "$", "US$")
"""The labels for the currency of list prices."""


@dataclass(frozen=True, slots=True)
class Price:
    """The price of one unit of a kind for an hour, in 10^-12 of the currency unit.

    An empty `node_class` applies to every class without its own price. `is_date_implied` marks
    a change that was made without a date, which a backdated correction replaces. An entry with
    `is_ended` has no price, and ends the earlier one.
    """

    kind: str
    node_class: str
    picos: int
    effective_ms: int = 0
    is_date_implied: bool = False
    is_ended: bool = False


@dataclass(frozen=True, slots=True)
class TokenPrice:
    """The price of a million tokens or requests, in 10^-12 of the currency unit.

    An imported price has a `source`; see `TokenRate` in analytics.proto. A correction has
    `corrected_until_ms`: the callers before that time did not know of it.
    """

    provider: str
    dimension: str
    picos: int
    model: str = ""
    effective_ms: int = 0
    source: str = ""
    is_date_implied: bool = False
    is_ended: bool = False
    corrected_until_ms: int = 0
    pattern: str = ""


@dataclass(frozen=True, slots=True)
class EarlierZone:
    """A billing time zone that another one replaces at `until_ms`."""

    timezone: str
    until_ms: int


@dataclass(frozen=True, slots=True)
class SetPrices:
    """Replace the price list. With a `digest`, only if that is the stored list's."""

    prices: tuple[Price, ...]
    token_prices: tuple[TokenPrice, ...]
    currency: str
    timezone: str = ""
    digest: str = ""
    earlier_zones: tuple[EarlierZone, ...] = ()


@dataclass(frozen=True, slots=True)
class PricesSet:
    """The price list was replaced.

    Attributes:
        prices: Price of a unit-hour by kind and node class, in 10^-12 of the currency unit.
        token_prices: Price of a million by provider and dimension, in the same unit.
        currency: Label shown with costs.
        timezone: IANA time zone of reports and calendar budgets, or empty for UTC.
        earlier_zones: The zones before that one, oldest first.
        has_layers: Whether an own price changes only the tokens that it names. Set from rules version 14.
        rules13_until_ms: With `has_layers`, the time before which calls keep the prices of earlier rules.
    """

    prices: tuple[Price, ...]
    token_prices: tuple[TokenPrice, ...]
    currency: str
    timezone: str = ""
    earlier_zones: tuple[EarlierZone, ...] = ()
    has_layers: bool = False
    rules13_until_ms: int = 0


NO_PRICES: Final = PricesSet((), (), "")


@dataclass(frozen=True, slots=True)
class PricesTookEffect:
    """The effective date of some prices arrived, and budgets are charged at them from then on.

    Attributes:
        effective_ms: The effective time. Under rules 12, the latest of those that have passed.
    """

    effective_ms: int


@dataclass(frozen=True, slots=True)
class ReportUse:
    """Report an allocation's mean and peak use. A `window_ms` of 0 means since the grant."""

    allocation_id: int
    token: int
    agent_id: str
    window_ms: int
    used: Vector
    peak: Vector


@dataclass(frozen=True, slots=True)
class UseReported:
    """A holder reported how much of its allocation it used.

    Attributes:
        allocation_id: The allocation.
        agent_id: Owning agent.
        agent_type: Agent type, which selects the quota.
        workflow_id: Owning workflow.
        node_id: The allocation's node.
        window_ms: Length of the measured time, which ends at this event.
        requested: The allocation's amount of each reported kind.
        used: Mean use of the same kinds.
        peak: Highest use of the same kinds.
    """

    allocation_id: int
    agent_id: str
    agent_type: str
    workflow_id: str
    node_id: str
    window_ms: int
    requested: Vector
    used: Vector
    peak: Vector
