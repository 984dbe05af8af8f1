"""Track the writes of quotas, rate limits and prices that are proposed but not yet applied.

An edit is merged with the applied state, so it must wait for the writes of the same object.
"""

import asyncio
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.accounting.costs import SetPrices
from raftalloc.core.model.commands import ApplyQuotas, DeleteQuota, SetQuota
from raftalloc.core.model.throttling.throttle import DeleteRateLimit, SetRateLimit

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.core.model.commands import Command
    from raftalloc.core.state.root import State

Subject = tuple[str, ...]
"""Identifies a quota, a rate limit or the price list."""
PRICES: Final[Subject] = ("prices",)


def quota_subject(name: str) -> Subject:
    return "quota", name


def limit_subject(name: str, scope: str) -> Subject:
    return "limit", name, scope


def read_version(state: State, subject: Subject) -> object:
    """Return a value that changes whenever the object does."""
    match subject:
        case "quota", name:
            return state.quotas.versions.get(state.quotas.row(name), 0)
        case "limit", name, scope:
            return state.throttle.provider(name).spec(scope)
        case _:
            return state.prices


class WritesInFlight:
    """The writes in flight, and the objects that they change."""

    def __init__(self) -> None:
        self._subjects: dict[asyncio.Event, set[Subject]] = {}

    @contextmanager
    def track(self, command: Command) -> Iterator[None]:
        """Count a command as in flight until the block ends."""
        ended = asyncio.Event()
        if subjects := _list_subjects(command):
            self._subjects[ended] = subjects
        try:
            yield
        finally:
            self._subjects.pop(ended, None)
            ended.set()

    def find(self, subject: Subject) -> asyncio.Event | None:
        """Return the event that ends a write of this object, or None if there is no such write."""
        return next((ended for ended, own in self._subjects.items() if subject in own), None)


def _list_subjects(command: Command) -> set[Subject]:
    match command:
        case ApplyQuotas():
            names = [each.name for each in command.nodes] + [name for name, _ in command.deleted]
            return set(map(quota_subject, names))
        case SetQuota() | DeleteQuota():
            return {quota_subject(command.name)}
        case SetRateLimit() | DeleteRateLimit():
            return {limit_subject(command.name, command.scope)}
        case SetPrices():
            return {PRICES}
        case _:
            return set()
