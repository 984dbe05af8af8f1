"""The interface between the planner and one section of the set-up file."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.client.client import Client
from raftalloc.config import Config
from raftalloc.config.source import Section
from raftalloc.core.model.cluster.access import LOCAL
from raftalloc.core.model.commands import Command
from raftalloc.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Entry[Request]:
    """One object, from the file or from the cluster.

    Attributes:
        settings: Its canonical form in a file. Two entries with equal settings mean the same.
        request: The message that sets it.
        source: Its place in the file, for errors.
        is_declared: False for an object that export and prune skip, such as a discovered node.
        replaces: The entry to compare it with, if that is not the cluster's entry of the same name.
    """

    settings: dict[str, Any]
    request: Request
    source: Section | None = None
    is_declared: bool = True
    replaces: Entry[Request] | None = None

    def error(self, setting: str, problem: str, remedy: str) -> ConfigError:
        assert self.source is not None, "only an entry of the file can be invalid"
        return self.source.error(setting, problem, remedy)


type Entries[Request] = dict[str, Entry[Request]]


class Step(NamedTuple):
    """A write that changes the named objects. Deletions run last, in reverse order of sections.

    `simulated` has the write's effect on the budgets, if it can have one.
    """

    names: Sequence[str]
    run: Callable[[Client], Awaitable[object]]
    is_deletion: bool = False
    simulated: WhatIfStep | None = None


@dataclass(slots=True)
class Context:
    """A file and a cluster, by section. `result` has the sections that are already planned."""

    config: Config
    prune: bool = False
    principal: str = LOCAL
    delegated: tuple[str, ...] = ()
    """The quotas below which the caller manages quotas, if it is confined to any."""
    now_ms: int = 0
    manages_access: bool = True
    may_exist: bool = False
    """Whether the file may be for an existing cluster that has not been read, as when a replica starts."""
    current: dict[str, Entries[Any]] = field(default_factory=dict)
    result: dict[str, Entries[Any]] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def prunes(self, section: str) -> bool:
        return self.prune and section in self.config.setup

    def manages(self, quota: str) -> bool:
        """Return False for a quota that a scoped administrator can see but not change."""
        while self.delegated and (entry := self.current["quotas"].get(quota)):
            quota = entry.request.parent
            if quota in self.delegated:
                return True
        return not self.delegated


class Handler[Request](ABC):
    """Converts one section between the file and the API.

    Attributes:
        permission: Needed to change its objects.
        needs: The earlier sections that `resolve` reads.
        is_scoped: Whether a binding to a quota can give that permission.
    """

    section: str
    permission: str
    needs: tuple[str, ...] = ()
    is_scoped = False

    def is_used(self, config: Config) -> bool:
        return self.section in config.setup

    @abstractmethod
    def parse(self, config: Config) -> Entries[Request]:
        """Validate the file's objects, without a cluster. Raises ConfigError."""

    @abstractmethod
    async def read(self, client: Client) -> Entries[Request]:
        """Fetch the cluster's objects."""

    def resolve(self, wanted: Entries[Request], context: Context) -> Entries[Request]:
        """Return all objects as they should be afterwards. Raises ConfigError for a bad reference."""
        current = context.current.get(self.section, {})
        prunes = context.prunes(self.section)
        kept = {
            name: each
            for name, each in current.items()
            if not (prunes and self.may_prune(each, context))
        }
        return kept | wanted

    def may_prune(self, entry: Entry[Request], _context: Context, /) -> bool:
        return entry.is_declared

    def export(self, entries: Entries[Request]) -> dict[str, Any]:
        """Return the top-level keys of a file with these objects."""
        return {self.section: {name: each.settings for name, each in entries.items()}}

    @abstractmethod
    def commands(self, requests: list[Request]) -> Iterable[Command]:
        """Convert one or more requests as the server would."""

    @abstractmethod
    def steps(
        self, changed: Entries[Request], deleted: Entries[Request], context: Context
    ) -> Iterator[Step]:
        """Yield the writes for the objects that differ. At least one does."""


class PerObjectHandler[Request](Handler[Request]):
    """A section whose objects are written one at a time."""

    @abstractmethod
    async def write(self, request: Request, client: Client) -> None:
        """Create or replace an object."""

    @abstractmethod
    async def delete(self, request: Request, client: Client) -> None:
        """Delete an object that `read` returned."""

    def simulate(self, _request: Request, /) -> WhatIfStep | None:
        """Return the step that has a write's effect on the budgets, if it can have one."""
        return None

    def steps(
        self, changed: Entries[Request], deleted: Entries[Request], context: Context
    ) -> Iterator[Step]:
        for name, entry in changed.items():
            simulated = self.simulate(entry.request)
            yield Step([name], partial(self.write, entry.request), simulated=simulated)
        for name, entry in deleted.items():
            yield Step([name], partial(self.delete, entry.request), is_deletion=True)


def without_empty(**settings: Any) -> dict[str, Any]:
    return {key: value for key, value in settings.items() if value}
