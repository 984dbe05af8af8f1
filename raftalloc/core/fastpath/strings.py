"""The string table for a batch's events: command strings plus names from the state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from raftalloc.core.columnar.columns import Column, repeated
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import Columns
from raftalloc.core.encoding.fields import picked


class Wording:
    """An append-only string table that may contain duplicates."""

    def __init__(self, base: Sequence[str]) -> None:
        """Start from the string table of the commands."""
        self._base = base
        self.texts = list(base)

    def add(self, numbers: Column, of: Callable[[list[int]], Sequence[str]]) -> Column:
        """Append the strings that `resolve` gives for the distinct ids; return each id's index."""
        used, places = distinct(numbers)
        first = len(self.texts)
        self.texts += of(used)
        return repeated(first, len(numbers)) if len(used) == 1 else places + first

    def same(self, text: str, count: int) -> Column:
        """Append one string and return its index, broadcast to `count` rows."""
        self.texts.append(text)
        return repeated(len(self.texts) - 1, count)

    def keep(self, numbers: Column, texts: Sequence[str]) -> Column:
        """Translate indices from a command string table into this one."""
        return numbers if texts is self._base else self.add(numbers, partial(picked, texts))

    def field(self, columns: Columns, name: str, among: slice) -> Column:
        """Return this table's indices for a string field of the selected commands."""
        found = columns.streams.get(name)
        if found is None:
            return self.same(columns.layout.field(name).default, among.stop - among.start)
        return self.keep(found[0][among], columns.texts)
