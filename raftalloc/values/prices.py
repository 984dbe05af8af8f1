"""Parse prices such as 0.04, "$0.04" and "0.0000166667/s"."""

from fractions import Fraction
from typing import Final

from raftalloc.errors import InvalidRequest
from raftalloc.values.numbers import parse_number, remove_noise
from raftalloc.values.rates import PER
from raftalloc.values.text import quote, tidy
from raftalloc.values.times import HOUR_MS, to_period_ms

PICO: Final = 10**12
PRICE_MAX: Final = 10**6
_BILLING_PERIODS: Final = {"month": 730 * HOUR_MS, "mo": 730 * HOUR_MS, "year": 8760 * HOUR_MS}
"""A month is a twelfth of 365 days."""
_CURRENCY_SIGNS: Final = "$€£¥"


def parse_price(value: object, *, field: str) -> int:
    """Return the price of a unit-hour, to the nearest 10^-12 of the currency unit."""
    remedy = f'use 0 to {PRICE_MAX} per hour, such as 0.04 or "0.96/day"'
    number = value
    period_ms = HOUR_MS
    if isinstance(value, str):
        amount, *period = PER.split(tidy(value), maxsplit=1)
        number = amount.strip(f" {_CURRENCY_SIGNS}")
        if period:
            period_ms = _BILLING_PERIODS.get(period[0].strip().lower()) or to_period_ms(
                period[0], field=field
            )
    price = parse_number(number, field=field, remedy=remedy) * HOUR_MS
    # The API bounds the whole millionths, and allows any fraction of one beyond that.
    if not period_ms or not 0 <= price * 10**6 < (PRICE_MAX * 10**6 + 1) * period_ms:
        raise InvalidRequest(field, f"{quote(value)} is not a valid rate", remedy)
    picos = round(price * PICO / period_ms)
    if price and not picos:
        raise InvalidRequest(field, f"{quote(value)} is too small", "use 0, or at least 1e-12")
    return picos


def parse_token_price(value: object, *, field: str) -> int:
    """Return the price of a million tokens, in millionths of the currency unit."""
    remedy = f"use 0 to {PRICE_MAX} per million, with at most six decimals, such as 2.5"
    micros = remove_noise(parse_money(value, field=field, remedy=remedy) * 10**6)
    if micros.denominator != 1 or not 0 <= micros <= PRICE_MAX * 10**6:
        raise InvalidRequest(field, f"{quote(value)} is not a valid price", remedy)
    return micros.numerator


def parse_money(value: object, *, field: str, remedy: str) -> Fraction:
    """Return an amount such as 500 or "$2.50" exactly, in currency units."""
    number = tidy(value).strip(f" {_CURRENCY_SIGNS}") if isinstance(value, str) else value
    return parse_number(number, field=field, remedy=remedy)
