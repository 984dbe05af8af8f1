"""The parents that each quota name has had, so that history stays with the tenant of its time.

A tenant is a quota subtree, and may read only the events of work that was in it when they happened.
Forgetting a change can hide old history from a tenant, but never shows it to another.

Example: `risk` is created under `red` by entry 5, moved to `blue` by entry 8 and deleted by entry 9.
Its changes are `(5, "red"), (8, "blue"), (9, DELETED)`, so its events in entries 6 and 7 are `red`'s.
"""

from collections.abc import Container, Iterable, Mapping
from typing import Any, Final, NamedTuple

from raftalloc.core import work

CHANGES_MAX: Final = 16
"""Changes kept per name."""
DELETED_MAX: Final = 16_384
"""Deleted names kept, at least."""
DELETED: Final = ""
"""The parent of a quota that does not exist."""


class Change(NamedTuple):
    """The parent that a quota got in a log entry. Entry 0 stands for the time before any record."""

    entry: int
    parent: str


class Lineage:
    """The changes of each quota name, oldest first. The name that changed last is at the end.

    A name that is absent has not changed since the rule `tenant_names` took effect, or was deleted
    long ago.
    """

    def __init__(self) -> None:
        self.changes: dict[str, tuple[Change, ...]] = {}

    def record(self, name: str, index: int, old_parent: str, parent: str) -> None:
        """Record a creation, move or deletion. The parent of an absent quota is `DELETED`."""
        # A quota that existed before its first recorded change has had `old_parent` all along.
        initial = (Change(0, old_parent),) if old_parent else ()
        earlier = self.changes.pop(name, initial)  # Reinserting moves the name to the end.
        self.changes[name] = (*earlier, Change(index, parent))[-CHANGES_MAX:]

    def prune(self, kept: Container[str]) -> None:
        """Forget all but the latest `DELETED_MAX` deleted names, except those in `kept`."""
        deleted = [name for name in work.counted(self.changes, 1) if self.last_parent(name)]
        for name in deleted[:-DELETED_MAX]:
            if name not in kept:
                del self.changes[name]

    def parent_at(self, name: str, index: int) -> str | None:
        """Return a quota's parent after the log entry `index`, or `DELETED` if it did not exist then.

        Return None if no change is recorded, in which case its current parent applies.
        """
        if name not in self.changes:
            return None
        for change in reversed(self.changes[name]):
            if change.entry <= index:
                return change.parent
        return DELETED  # It was created later, or the change has been forgotten.

    def last_parent(self, name: str) -> str:
        """Return the parent from which a quota was deleted, or "" if its last change is no deletion."""
        changes = self.changes.get(name)
        if changes and changes[-1].parent == DELETED:
            return changes[-2].parent  # `record` always keeps a change before a deletion.
        return ""

    def own_parents(self, name: str) -> tuple[str, ...]:
        """Return the parents of the latest quota with this name, newest first, even if it is deleted.

        Return none if the quota is older than the record.
        """
        parents: list[str] = []
        for index, parent in reversed(self.changes.get(name, ())):
            if not index:  # The quota is older than the record.
                return ()
            if parent != DELETED:
                parents.append(parent)
            elif parents:  # The changes before this deletion are those of an earlier quota.
                break
        return tuple(parents)

    def restore(self, changes: Mapping[str, Iterable[Any]]) -> None:
        """Load the changes from a snapshot."""
        for name, pairs in work.counted(changes.items(), 2):
            restored = (Change(int(index), str(parent)) for index, parent in pairs)
            self.changes[str(name)] = tuple(restored)
