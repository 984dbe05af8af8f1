"""The texts that the events of a batch speak of: those of its commands, and names and nodes that the state knows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from raftalloc.core.columnar.columns import Column, repeated
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.encoding.blocks import Columns
from raftalloc.core.encoding.fields import picked


class Wording:
    """`texts` only grows, and may have a text twice."""

    def __init__(self, base: Sequence[str]) -> None:
        """Begin with the texts of the commands."""
        self._base = base
        self.texts = list(base)

    def add(self, numbers: Column, of: Callable[[list[int]], Sequence[str]]) -> Column:
        """Numbers of some sort as places of their texts. `of` is asked for them, with each number once."""
        used, places = distinct(numbers)
        first = len(self.texts)
        self.texts += of(used)
        return repeated(first, len(numbers)) if len(used) == 1 else places + first

    def same(self, text: str, count: int) -> Column:
        """(count,): the place of one text."""
        self.texts.append(text)
        return repeated(len(self.texts) - 1, count)

    def keep(self, numbers: Column, texts: Sequence[str]) -> Column:
        """Places in the texts of commands as places here."""
        return numbers if texts is self._base else self.add(numbers, partial(picked, texts))

    def field(self, columns: Columns, name: str, among: slice) -> Column:
        """The texts of a field of some commands."""
        found = columns.streams.get(name)
        if found is None:
            return self.same(columns.layout.field(name).default, among.stop - among.start)
        return self.keep(found[0][among], columns.texts)
