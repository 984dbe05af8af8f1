"""GPU models as prices and quotas name them, such as `gpu:a100`.

A name covers every card whose model has it as whole words: `a100` covers `NVIDIA A100-SXM4`, and
`a10` does not. A model kind is such a name used as a kind. Only quotas have amounts of it.
"""

import re
from typing import Final

MODEL_PREFIX: Final = "gpu:"
_SEPARATORS: Final = re.compile(r"[ _-]+")
_MODEL_KIND: Final = re.compile(r"gpu:[a-z0-9./]+(-[a-z0-9./]+)*")
_KIND_LENGTH_MAX: Final = 68


def covers(name: str, model: str) -> bool:
    """Return whether a card's model contains a name as whole words, ignoring case."""
    return _words(name) in _words(model)


def _words(name: str) -> str:
    return _SEPARATORS.sub(" ", f" {name.casefold()} ")


def to_model_kind(name: str) -> str:
    """Return the canonical spelling: `A100 SXM4` becomes `gpu:a100-sxm4`."""
    return MODEL_PREFIX + "-".join(_words(name).split())


def is_model_kind(kind: str) -> bool:
    return len(kind) <= _KIND_LENGTH_MAX and _MODEL_KIND.fullmatch(kind) is not None


def requested_kind(kind: str) -> str:
    """Return the kind that a request names for it: `gpu` for a model kind, and otherwise itself."""
    return "gpu" if kind.startswith(MODEL_PREFIX) else kind
