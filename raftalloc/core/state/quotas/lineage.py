"""The parents that each quota name has had, so that history stays with the tenant of its time.

Forgetting a change can hide old history from a tenant, but never shows it to another.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Any, Final

from raftalloc.core import work

CHANGES_MAX: Final = 16
"""Changes kept per name."""
DELETED_MAX: Final = 16_384
"""Deleted names kept, at least."""
DELETED: Final = ""


class Lineage:
    """`(log index, new parent)` pairs by quota name, with the name last changed at the end.

    A name without an entry has not changed since rules version 3 began, or was deleted long ago.
    """

    def __init__(self) -> None:
        self.changes: dict[str, tuple[tuple[int, str], ...]] = {}

    def record(self, name: str, index: int, old_parent: str, parent: str) -> None:
        """Record a creation, move or deletion. The parent of an absent quota is `DELETED`."""
        earlier = self.changes.pop(name, ((0, old_parent),) if old_parent else ())
        self.changes[name] = (*earlier, (index, parent))[-CHANGES_MAX:]

    def prune(self, kept: Container[str]) -> None:
        """Forget the oldest deleted names, other than `kept`."""
        deleted = [name for name in work.counted(self.changes, 1) if self.last_parent(name)]
        for name in deleted[:-DELETED_MAX]:
            if name not in kept:
                del self.changes[name]

    def parent_at(self, name: str, index: int) -> str | None:
        """Return the parent after an entry, `DELETED` if it had none, or None if it is the current one."""
        if name not in self.changes:
            return None
        return next((parent for at, parent in reversed(self.changes[name]) if at <= index), DELETED)

    def last_parent(self, name: str) -> str:
        """Return the parent from which a quota was deleted, unless it has been configured again."""
        changes = self.changes.get(name)
        return changes[-2][1] if changes and changes[-1][1] == DELETED else ""

    def own_parents(self, name: str) -> tuple[str, ...]:
        """Return the parents since the quota was last created, or none if that is not recorded."""
        parents: list[str] = []
        for index, parent in reversed(self.changes.get(name, ())):
            if not index:
                return ()
            if parent != DELETED:
                parents.append(parent)
            elif parents:
                break
        return tuple(parents)

    def restore(self, changes: Mapping[str, Iterable[Any]]) -> None:
        for name, pairs in work.counted(changes.items(), 2):
            self.changes[str(name)] = tuple((int(index), str(parent)) for index, parent in pairs)
