"""All targets, by name."""

from tests.fuzz import encodings, files, values  # noqa: F401 - they register their targets
from tests.fuzz.target import TARGETS

__all__ = ["TARGETS"]
