"""Return the memory of a dictionary that has shrunk. Python does so only on a later insertion."""

import sys
from typing import Any, Final

_ENTRY_BYTES_MAX: Final = 512
"""Several times the size of an entry, so that the cost of copying is amortized over many deletions."""
_SPARE_ENTRIES: Final = 8


def compacted[Table: dict[Any, Any]](table: Table) -> Table:
    """Return a table, or a copy in the same order if most of its memory is unused."""
    if sys.getsizeof(table) <= _ENTRY_BYTES_MAX * (len(table) + _SPARE_ENTRIES):
        return table
    return type(table)(table.items())
