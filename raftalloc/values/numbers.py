"""Parse numbers exactly, with either decimal mark and optional thousands separators."""

import numbers
import re
from decimal import Decimal
from fractions import Fraction
from typing import Final

from raftalloc.errors import InvalidRequest
from raftalloc.values.text import quote, tidy

Number = int | float | Decimal | Fraction | str

_DECIMAL: Final = re.compile(r"[+-]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][+-]?[0-9]{1,9})?")
_GROUPED: Final = re.compile(
    r"[+-]?[1-9][0-9]{0,2}([ _',.])[0-9]{3}(\1[0-9]{3})*(?!\1)([.,][0-9]+)?"
)
_AMBIGUOUS: Final = re.compile(r"[+-]?[1-9][0-9]{0,2}[.,][0-9]{3}")
_WITH_UNIT: Final = re.compile(r"(.*[0-9.]) ?([A-Za-z/]+)")
_EXPONENT_MAX: Final = 40
"""Covers all valid values and bounds the cost of parsing."""
_FLOAT_NOISE: Final = Fraction(1, 10**6)


def parse_number(
    value: object, *, field: str, remedy: str = "use a number such as 4 or 0.5"
) -> Fraction:
    """Return the exact value. A float is read as the decimal it prints as, so 0.1 is one tenth."""
    if isinstance(value, bool) or not isinstance(value, (numbers.Real, Decimal, str)):
        raise InvalidRequest(field, f"{quote(value)} is not a number", remedy)
    if isinstance(value, numbers.Rational):
        return Fraction(int(value.numerator), int(value.denominator))
    text = str(value)
    if isinstance(value, str):
        text = tidy(text)
        if "," in text and is_ambiguous(text):
            remedy = f"write {text.replace(',', '')} or {text.replace(',', '.')}"
            raise InvalidRequest(field, f"{quote(value)} is ambiguous", remedy)
        text = to_plain(text, decimal_mark(text) or ".")
        if not _DECIMAL.fullmatch(text):
            raise InvalidRequest(field, f"{quote(value)} is not a decimal number", remedy)
    number = Decimal(text)
    if not number.is_finite():
        raise InvalidRequest(field, f"{quote(value)} is not finite", remedy)
    if number and abs(number.adjusted()) > _EXPONENT_MAX:
        raise InvalidRequest(field, f"{quote(value)} is out of range", remedy)
    return Fraction(number) if number else Fraction(0)


def check_integer(value: object, *, field: str, bits: int = 64) -> int:
    """Return an integer that fits a signed protobuf field. The server checks the field's own range."""
    if not isinstance(value, numbers.Integral):
        raise InvalidRequest(field, f"{quote(value)} is not an integer", "use a whole number")
    if not -(1 << bits - 1) <= int(value) < 1 << bits - 1:
        raise InvalidRequest(field, f"{quote(value)} is out of range", "use a smaller number")
    return int(value)


def is_id(text: str) -> bool:
    """Return whether text is a number in the range of the cluster's IDs."""
    return text.isdecimal() and len(text) <= 19 and int(text) < 1 << 63


def is_ambiguous(text: str) -> bool:
    """Return whether the mark could separate decimals or thousands, as in 1,500 and 1.500."""
    return _AMBIGUOUS.fullmatch(text) is not None


def decimal_mark(text: str) -> str:
    """Return the decimal mark that a number's spelling implies, or "" if it implies neither."""
    if is_ambiguous(text):
        return ""
    if grouped := _GROUPED.fullmatch(text):
        return grouped[3][0] if grouped[3] else {",": ".", ".": ","}.get(grouped[1], "")
    if _DECIMAL.fullmatch(text.replace(",", ".")):
        return next((mark for mark in ".," if mark in text), "")
    return ""


def to_plain(text: str, mark: str) -> str:
    """Remove thousands separators and replace the decimal mark `mark` with a point."""
    grouped = _GROUPED.fullmatch(text)
    if grouped and grouped[1] != mark:
        text = text.replace(grouped[1], "")
    return text.replace(mark, ".")


def split_unit(text: str) -> tuple[str, str]:
    """Split "8 Gi" into ("8", "Gi"). The unit is empty if there is none."""
    match = _WITH_UNIT.fullmatch(tidy(text))
    return (match[1], match[2]) if match else (text, "")


def remove_noise(steps: Fraction) -> Fraction:
    """Snap to a whole step from within float error, so that 0.1 + 0.2 is not rounded up."""
    nearest = round(steps)
    tolerance = max(_FLOAT_NOISE, abs(steps) / 2**52)
    return Fraction(nearest) if nearest and abs(steps - nearest) <= tolerance else steps


def parse_thousandths(value: object, *, field: str, maximum: int) -> int:
    """Parse a weight or multiplier from 0 to `maximum` into thousandths."""
    remedy = f"use 0 to {maximum} with at most three decimal places, such as 2 or 0.5"
    return _parse_fixed(value, field, 1000, maximum, remedy)


def parse_percentage(text: str, *, field: str, maximum: int = 100) -> int:
    """Parse a percentage such as "62.5" or "62.5%" into thousandths."""
    remedy = f"use a percentage from 0 to {maximum}, such as 70% or 99.5%"
    return _parse_fixed(text.strip().removesuffix("%"), field, 10, maximum, remedy)


def _parse_fixed(value: object, field: str, scale: int, maximum: int, remedy: str) -> int:
    steps = remove_noise(parse_number(value, field=field, remedy=remedy) * scale)
    if not 0 <= steps <= maximum * scale:
        raise InvalidRequest(field, f"{quote(value)} is out of range", remedy)
    if steps.denominator != 1:
        raise InvalidRequest(field, f"{quote(value)} has too many decimal places", remedy)
    return steps.numerator
