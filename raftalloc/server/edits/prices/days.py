"""Let a bare date name a price that is stored at midnight UTC, as the dates of files are."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from raftalloc.core import work
from raftalloc.core.model.accounting.costs import TokenPrice
from raftalloc.core.model.accounting.price_history import Entry, Key, key_of


class BareDate:
    """A day that starts at `start_ms` in the billing zone, and at `utc_ms` in UTC.

    A stored price keeps its instant, so that the file which set it still names the same entry.

    Attributes:
        instants: The instants that the day has stood for.
    """

    def __init__(self, stored: Iterable[Entry], start_ms: int, utc_ms: int) -> None:
        self.instants: set[int] = set()
        self._start_ms = start_ms
        self._utc_ms = utc_ms
        entries = list(work.counted(stored, 2))
        self._at_utc = [each for each in entries if each.effective_ms == utc_ms != start_ms]
        self._start_keys = {key_of(each) for each in entries if each.effective_ms == start_ms}

    def match(self, entries: Sequence[Entry], name_of: Callable[[Entry], Key]) -> list[Entry]:
        """Return the entries with the instants that the list has for their names on this day."""
        utc_names = set(map(name_of, self._at_utc))
        matched: list[Entry] = []
        for entry in work.counted(entries, 4):
            instants = [entry.effective_ms]
            if entry.effective_ms == self._start_ms > 0:
                if name_of(entry) in utc_names:
                    has_both = key_of(entry) in self._start_keys
                    instants = [self._utc_ms, *instants] if has_both else [self._utc_ms]
                self.instants.update(instants)
            matched += (replace(entry, effective_ms=each) for each in instants)
        return matched

    def match_import(self, limit: str, effective_ms: int) -> int:
        if effective_ms == self._start_ms > 0:
            imported = (
                each for each in self._at_utc if isinstance(each, TokenPrice) and each.source
            )
            if any(each.provider == limit for each in imported):
                effective_ms = self._utc_ms
            self.instants.add(effective_ms)
        return effective_ms
