"""The other spellings of a model's name."""

import re
from typing import Final

_NOT_ASCII: Final = re.compile(r"[^!-~]")
# These Bedrock ARNs and Google resource names end in a model ID.
_RESOURCE_PREFIX: Final = re.compile(
    r"^arn:[^/]+:(foundation-model|inference-profile)/"
    r"|^(projects/[^/]+/locations/[^/]+/)?(publishers/[^/]+/)?models/"
)
_COMPACT_DATE: Final = re.compile(r"-(20\d\d)(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])(?=-|:|$)")


def to_ascii(model: str) -> str:
    """Replace spaces and characters outside ASCII. Stored prices and bills can have this spelling."""
    return _NOT_ASCII.sub("_", model)


def to_model_id(model: str) -> str:
    """Return the part of a name that a provider's list matches."""
    return _RESOURCE_PREFIX.sub("", model.lower())


def list_spellings(model: str) -> tuple[str, ...]:
    """Return the spellings that genai-prices tries, in order. Gateways write dates without dashes."""
    model_id = to_model_id(model)
    return tuple(dict.fromkeys((model_id, _COMPACT_DATE.sub(r"-\1-\2-\3", model_id))))
