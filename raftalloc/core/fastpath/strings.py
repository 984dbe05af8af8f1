"""The string table for a batch's events: command strings plus names from the state."""

from collections.abc import Callable, Sequence
from functools import partial

from raftalloc.core.columnar.columns import Column, broadcast
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import RecordColumns
from raftalloc.core.encoding.fields import select_strings


class EventStrings:
    """An append-only string table that may contain duplicates."""

    def __init__(self, base: Sequence[str]) -> None:
        """Start from the string table of the commands."""
        self._base = base
        self.table = list(base)

    def add(self, ids: Column, resolve: Callable[[list[int]], Sequence[str]]) -> Column:
        """Append the strings that `resolve` gives for the distinct ids; return each id's index."""
        used, inverse = distinct(ids)
        first = len(self.table)
        self.table += resolve(used)
        return broadcast(first, len(ids)) if len(used) == 1 else inverse + first

    def add_constant(self, text: str, count: int) -> Column:
        """Append one string and return its index, broadcast to `count` rows."""
        self.table.append(text)
        return broadcast(len(self.table) - 1, count)

    def remap(self, ids: Column, source: Sequence[str]) -> Column:
        """Translate indices from a command string table into this one."""
        return ids if source is self._base else self.add(ids, partial(select_strings, source))

    def remap_field(self, columns: RecordColumns, name: str, selection: slice) -> Column:
        """Return this table's indices for a string field of the selected commands."""
        streams = columns.streams.get(name)
        if streams is None:
            return self.add_constant(
                columns.layout.field(name).default, selection.stop - selection.start
            )
        return self.remap(streams[0][selection], columns.string_table)
