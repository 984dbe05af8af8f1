"""Validators for single request fields.

Each returns the value in the form the core expects, or raises InvalidRequest with the field and a
remedy. Sizes are checked before contents to bound the cost of hostile input, and values are
truncated in messages.
"""

import difflib
import re
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.quantities import (
    AMOUNT_MAX,
    BASE_KINDS,
    DURATION_MS_MAX,
    KINDS_MAX,
    NAME_BYTES_MAX,
    Vector,
    display_unit,
    format_quantity,
    unit_scale,
)
from raftalloc.core.model.resources.custom_kinds import is_kind
from raftalloc.core.model.resources.gpu_models import MODEL_PREFIX, is_model_kind
from raftalloc.core.model.resources.sum_kinds import is_sum_kind
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import find_keyword
from raftalloc.values.kinds import refuse_sum

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sized

PAGE_MAX: Final = 1_000
PAGE_DEFAULT: Final = 100
TIME_MS_MAX: Final = 1 << 46
"""A timestamp in the year 4199. Adding any valid duration cannot overflow."""
_CONTROL: Final = re.compile("[\x00-\x1f\x7f-\x9f]")
_QUOTED_LENGTH_MAX: Final = 40
_KIND_LENGTH_MAX: Final = 128
"""Exceeds the longest resource kind: a base name, a dot and 64 characters."""

TOKEN_MIN: Final = 32
TOKEN_MAX: Final = 256
"""Length bounds of a bearer or budget token, in characters."""


def quote(value: str) -> str:
    """Quote and truncate a value for an error message."""
    text = repr(value[: _QUOTED_LENGTH_MAX + 1])
    return text if len(value) <= _QUOTED_LENGTH_MAX else f"{text[:_QUOTED_LENGTH_MAX]}...'"


def sanitize_key(key: str) -> str:
    """Truncate a map key and mask unprintable characters, for use in a field path."""
    return "".join(c if c.isprintable() else "?" for c in key[:_QUOTED_LENGTH_MAX])


def optional_name(field: str, value: str) -> str:
    """Validate an optional name: at most 256 bytes of UTF-8, without control characters."""
    if len(value) > NAME_BYTES_MAX or (
        not value.isascii() and len(value.encode()) > NAME_BYTES_MAX
    ):
        problem = f"{quote(value)} is too long ({len(value)} characters)"
        raise InvalidRequest(field, problem, f"use at most {NAME_BYTES_MAX} bytes of UTF-8")
    bad = _CONTROL.search(value)
    if bad:
        problem = f"has the control character U+{ord(bad[0]):04X} at position {bad.start()}"
        raise InvalidRequest(field, problem, "remove control characters")
    return value


def required_name(field: str, value: str) -> str:
    if not value:
        raise InvalidRequest(field, "is required", f"use a name of 1 to {NAME_BYTES_MAX} bytes")
    return optional_name(field, value)


def required_line(field: str, value: str, length_max: int = 256) -> str:
    """Check free text that is stored in the log and shown in terminals."""
    remedy = f"give one line of up to {length_max} printable characters"
    if not value.strip():
        raise InvalidRequest(field, "is required", remedy)
    if len(value) > length_max:
        raise InvalidRequest(field, f"has {len(value)} characters", remedy)
    if not value.isprintable():
        raise InvalidRequest(field, "contains a line break or an unprintable character", remedy)
    return value


def max_items(field: str, values: Sized, limit: int) -> None:
    if len(values) > limit:
        raise InvalidRequest(field, f"has too many items ({len(values)})", f"send at most {limit}")


def int_in_range(field: str, value: int, low: int, high: int) -> int:
    if not low <= value <= high:
        raise InvalidRequest(field, f"{value} is out of range", f"use {low} to {high}")
    return value


def duration_ms(field: str, value: int, low: int = 0) -> int:
    """Validate a duration: 0 for none, otherwise at least `low`."""
    if value == 0:
        return 0
    low = max(low, 1)
    if not low <= value <= DURATION_MS_MAX:
        remedy = f"use {low} to {DURATION_MS_MAX} ms, or 0 for none"
        raise InvalidRequest(field, f"{value} is out of range", remedy)
    return value


def time_ms(field: str, value: int) -> int:
    """Validate a Unix timestamp in milliseconds; 0 means unset."""
    return int_in_range(field, value, 0, TIME_MS_MAX)


def optional_id(field: str, value: int) -> int:
    """Validate a server-assigned id; 0 means unset."""
    if value < 0:
        raise InvalidRequest(field, f"{value} is negative", "use a positive integer")
    return value


def required_id(field: str, value: int) -> int:
    if value == 0:
        raise InvalidRequest(field, "is required", "use the id returned by the original request")
    return optional_id(field, value)


def page_size(value: int, maximum: int = PAGE_MAX) -> int:
    """Validate a page size; 0 selects the default."""
    return int_in_range("page_size", value, 0, maximum) or PAGE_DEFAULT


def quota_amounts(field: str, amounts: Mapping[str, int], *, sums: bool = True) -> Vector:
    """Validate a quota's amounts, which may be 0 and may name GPU models and `sums`."""
    return vector(field, amounts, KINDS_MAX, 0, models=True, sums=sums)


def vector(
    field: str,
    amounts: Mapping[str, int],
    kinds_max: int,
    low: int,
    *,
    models: bool = False,
    sums: bool = False,
) -> Vector:
    """Validate amounts in [low, AMOUNT_MAX] canonical units and return them sorted by kind."""
    if len(amounts) > kinds_max:
        raise InvalidRequest(
            field, f"has too many resource kinds ({len(amounts)})", f"use at most {kinds_max}"
        )
    # `items` is implemented in Python for a protobuf map.
    pairs = sorted([(kind, amounts[kind]) for kind in amounts])
    for kind, amount in pairs:
        if not (
            is_valid_kind(kind) or (models and is_model_kind(kind)) or (sums and is_sum_kind(kind))
        ):
            refuse_sum(kind, f"{field}.{kind}")
            raise InvalidRequest(f"{field}.{sanitize_key(kind)}", *_describe_bad_kind(kind))
        if not low <= amount <= AMOUNT_MAX:
            raise InvalidRequest(f"{field}.{kind}", *_describe_bad_amount(kind, amount, low))
    return tuple(pairs)


def one_of(field: str, value: str, choices: Collection[str]) -> str:
    """Return the choice that `value` spells, ignoring case and separators."""
    choice = find_keyword(value, choices)
    if choice is None:
        raise InvalidRequest(
            field, f"{quote(value)} is not a valid choice", suggest(value, choices)
        )
    return choice


def suggest(value: str, choices: Collection[str]) -> str:
    """Suggest the closest valid value, or list them all."""
    matches = difflib.get_close_matches(value[:64], choices, n=1)
    return f"did you mean {matches[0]}?" if matches else f"use one of: {', '.join(choices)}"


def is_valid_kind(kind: str) -> bool:
    """Return whether `kind` is well-formed. The length check keeps huge keys out of the cache."""
    return len(kind) <= _KIND_LENGTH_MAX and _is_kind_cached(kind)


@lru_cache(maxsize=1024)
def _is_kind_cached(kind: str) -> bool:
    return is_kind(kind)  # Requests reuse a few kinds.


def _describe_bad_kind(kind: str) -> tuple[str, str]:
    base, dot, _ = kind.partition(".")
    if is_model_kind(kind):
        return (
            f"{kind} is a GPU model, which only a quota's limits, nominal amounts and prices can name",
            "use gpu; a request lists its models in gpu_models, and a node its cards in devices",
        )
    if kind.startswith(MODEL_PREFIX):
        return f"{quote(kind)} is not a valid GPU model", "use lower case, as in gpu:a100-sxm4"
    if dot and base == "gpu":
        return "gpu has no subtypes", "request gpu and list the models in gpu_models"
    if dot and base in BASE_KINDS:
        return (
            f"{quote(kind)} has an invalid subtype",
            "use 1 to 64 characters from a-z, 0-9, '-' and '_' after the dot",
        )
    return f"{quote(kind)} is not a valid resource kind", suggest(kind, BASE_KINDS)


def _describe_bad_amount(kind: str, amount: int, low: int) -> tuple[str, str]:
    if amount < low:
        smallest = f"{format_quantity(kind, 1)} {display_unit(kind)}"
        problem = f"{amount} is not positive" if low else f"{amount} is negative"
        return (
            problem,
            f"use at least {low}, in canonical units (1 = {smallest}, scale {unit_scale(kind)})",
        )
    return f"{amount} is too large", f"use at most {AMOUNT_MAX} canonical units"


def hash_token(field: str, token: str) -> str:
    """Validate a secret token and return the digest that the cluster stores, or "" if unset."""
    if token and not TOKEN_MIN <= len(token) <= TOKEN_MAX:
        problem = f"has {len(token)} characters"
        raise InvalidRequest(field, problem, f"use {TOKEN_MIN} to {TOKEN_MAX} random characters")
    return token_digest(token) if token else ""


def token_digest(token: str) -> str:
    return blake2b(token.encode(), digest_size=16).hexdigest()
