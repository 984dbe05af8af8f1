"""Compare a set-up file with a cluster, and apply the differences.

A plan follows from the cluster's state alone, so applying again continues an interrupted apply.

Pruning covers the sections that the file has, even empty ones. It keeps the parents of remaining
quotas and the caller's own right to manage access. A scoped administrator prunes only the quotas
and rate limits below its own quota.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from google.protobuf.message import Message

from raftalloc.api.v1 import access_pb2, quotas_pb2
from raftalloc.client.client import Client
from raftalloc.client.handles.budget_names import check_budget_names
from raftalloc.client.handles.budget_preview import preview_budgets
from raftalloc.client.model.newer_settings import require_known_settings
from raftalloc.client.model.setup import ConfigChange
from raftalloc.client.stubs.quotas import check_kinds
from raftalloc.config import Config
from raftalloc.config.document import flatten
from raftalloc.core.model.cluster.access import MANAGE_ACCESS, MANAGE_QUOTAS, VIEW
from raftalloc.core.model.commands import Command
from raftalloc.core.model.fleet.offers import offered_kinds
from raftalloc.core.model.rejections import RULES_UNKNOWN
from raftalloc.core.model.required_rules import RULES_REMEDY, required_rules
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.errors import ConfigError, Forbidden, Rejected
from raftalloc.server.setup.handler import Context, Entries, Entry, Handler, Step
from raftalloc.server.setup.quotas import quota_defaults
from raftalloc.server.setup.rehearsal import check_reservations
from raftalloc.server.setup.sections import create_handlers, write_position


@dataclass(frozen=True, slots=True)
class _Write:
    handler: Handler[Any]
    step: Step
    changes: list[ConfigChange]


class Plan:
    """The changes that a file calls for. Creating a plan validates the file without a cluster."""

    def __init__(self, config: Config, *, prune: bool = False) -> None:
        """Parse the file. Raises ConfigError."""
        quota_defaults(config)
        self._context, self._handlers = Context(config, prune), create_handlers()
        self._context.notes += config.warnings
        used = [each for each in self._handlers if each.is_used(config)]
        self._wanted = {each.section: each.parse(config) for each in used}
        self._needed = {name for each in used for name in (each.section, *each.needs)}
        self._writes: list[_Write] = []
        self._grants: Sequence[access_pb2.Grant] | None = None

    @property
    def sections(self) -> list[str]:
        """The sections that the file has."""
        return list(self._wanted)

    @property
    def changes(self) -> list[ConfigChange]:
        """The result of `compare`, in the order of writing."""
        return [change for write in self._writes for change in write.changes]

    @property
    def notes(self) -> list[str]:
        """Warnings about objects that were skipped or kept, or have no effect."""
        return self._context.notes

    def initial_commands(self, *, may_exist: bool = True) -> list[Command]:
        """Return the commands for an empty cluster, except for the queue. Raises ConfigError.

        A replica validates its file at every start. Unless the cluster is known to be new, a binding may
        therefore name a quota that was created in another way.
        """
        self._context.may_exist = may_exist
        self._wanted.pop("queue", None)
        by_section: dict[str, list[Command]] = {}
        for handler in self._handlers:
            if requests := [each.request for each in self._resolve(handler).values()]:
                by_section[handler.section] = list(handler.commands(requests))
        sections = sorted(by_section, key=self._write_order())
        return [command for section in sections for command in by_section[section]]

    async def compare(self, client: Client) -> None:
        """Read the cluster and find the changes. Raises ConfigError for a bad reference."""
        context = self._context
        deletions = list[_Write]()
        if self._needed:
            identity = await client.access.who_am_i()
            context.principal = identity.principal
            self._grants = identity.grants
            context.manages_access = any(
                MANAGE_ACCESS in each.permissions for each in identity.grants
            )
            scopes = tuple(
                each.binding.quota for each in identity.grants if MANAGE_QUOTAS in each.permissions
            )
            context.delegated = scopes if all(scopes) else ()
            if not any(
                VIEW in each.permissions and not each.binding.quota for each in self._grants
            ):
                self._skip_quotas_of_bindings()
        if "reservations" in self._wanted:
            context.now_ms = (await client.admin.status()).clock_ms
        for handler in (each for each in self._handlers if each.section in self._needed):
            before = context.current[handler.section] = await handler.read(client)
            after = self._resolve(handler)
            changed = {
                name: each
                for name, each in after.items()
                if name not in before or before[name].settings != each.settings
            }
            deleted = {name: each for name, each in before.items() if name not in after}
            if not (changed or deleted):
                continue
            for name, entry in before.items():
                if name in changed and isinstance(entry.request, Message):
                    require_known_settings(f"{handler.section}.{name}", entry.request)
            for step in handler.steps(changed, deleted, context):
                changes = [
                    _describe(handler.section, name, before.get(name), after.get(name))
                    for name in step.names
                ]
                (deletions if step.is_deletion else self._writes).append(
                    _Write(handler, step, changes)
                )
        position = self._write_order()
        self._writes.sort(key=lambda write: position(write.handler.section))
        self._writes += sorted(deletions, key=lambda each: -self._handlers.index(each.handler))

    async def check_budgets(self, client: Client) -> None:
        """Note the budgets that the changes overcommit, and the spending that they forget. Call `compare` first."""
        steps = [each.step.simulated for each in self._writes if each.step.simulated]
        if steps and any(VIEW in each.permissions for each in self._grants or ()):
            listed = await client.quotas.list_quotas(
                quotas_pb2.ListQuotasRequest(with_implicit=True)
            )
            current = {each.agent_type: each for each in listed.quotas}
            self.notes.extend(await preview_budgets(client, steps, current))

    async def count_omitted(self, client: Client) -> int:
        """Count the objects that the file omits, and that only pruning would delete. Call `compare` first."""
        context = self._context
        has_omitted = any(
            context.result[section].keys() - wanted.keys()
            for section, wanted in self._wanted.items()
        )
        if context.prune or not has_omitted:
            return 0
        pruning = Plan(context.config, prune=True)
        try:
            await pruning.compare(client)
        except ConfigError:
            return 0  # The file refers to objects that it omits, so it cannot be pruned.
        return len(_list_deletions(pruning) - _list_deletions(self))

    def list_unbound_principals(self) -> set[str]:
        """Return the principals that lose a binding."""
        bindings = self._context.current.get("bindings", {})
        deleted = (name for section, name in _list_deletions(self) if section == "bindings")
        return {bindings[name].request.principal for name in deleted}

    def check_reservations(self) -> None:
        """Raise ConfigError for a new or changed reservation that could never be booked."""
        if names := [
            each.name
            for each in self.changes
            if each.section == "reservations" and each.action != "delete"
        ]:
            check_reservations(self._handlers, self._context, names)

    async def check_allowed(self, client: Client) -> None:
        """Raise Forbidden or Rejected if the caller's roles or the cluster's rules bar a change."""
        version = (await client.admin.status()).rules_version
        for write in self._writes:
            handler = write.handler
            title = write.changes[0].title
            if self._grants is not None and not any(
                handler.permission in each.permissions
                and (handler.is_scoped or not each.binding.quota)
                for each in self._grants
            ):
                raise Forbidden(
                    f"cannot {title}: principal {self._context.principal} needs the permission "
                    f"{handler.permission}{'' if handler.is_scoped else ' beyond a quota'}; nothing was changed"
                )
            result = self._context.result[handler.section]
            requests = [result[name].request for name in write.step.names if name in result]
            needed = max(map(required_rules, handler.commands(requests))) if requests else 0
            if needed > version:
                message = f"cannot {title}: it requires rules version {needed}; nothing was changed"
                raise Rejected(RULES_UNKNOWN, message, remedy=RULES_REMEDY)

    async def apply(
        self, client: Client, on_change: Callable[[ConfigChange], None]
    ) -> list[Rejected]:
        """Write the changes, and report each one that is done.

        Return the rejections of reservations and deletions, on which no other write depends. Any other
        failure is raised at once.
        """
        rejections = []
        for write in self._writes:
            try:
                await write.step.run(client)
            except Rejected as error:
                title = (
                    f"change the {write.handler.section}"
                    if write.changes[1:]
                    else write.changes[0].title
                )
                rejection = Rejected(
                    error.code,
                    f"cannot {title}: {error.message}",
                    remedy=error.remedy,
                    numbers=error.numbers,
                )
                if not (write.step.is_deletion or write.handler.section == "reservations"):
                    raise rejection from error
                rejections.append(rejection)
                continue
            for change in write.changes:
                on_change(change)
        if quotas := self._wanted.get("quotas"):
            definitions = [each.request for each in quotas.values()]
            self.notes.extend(await check_kinds(client.usage, definitions))
            self.notes.extend(await check_budget_names(client, definitions))
        return rejections

    def _skip_quotas_of_bindings(self) -> None:
        """Do not read the quotas only to check bindings. A role may manage access without seeing them."""
        others = (
            each for each in self._handlers if each.section in self._wanted.keys() - {"bindings"}
        )
        if not any("quotas" in (each.section, *each.needs) for each in others):
            self._needed.discard("quotas")

    def _write_order(self) -> Callable[[str], int]:
        """Return the sort key of sections. Capacity follows its quotas, unless it has a custom kind."""
        offered = [
            kind
            for handler in self._handlers
            if handler.section in ("pools", "nodes", "providers")
            and handler.section in self._wanted
            for command in handler.commands(
                [each.request for each in self._wanted[handler.section].values()]
            )
            for kind in offered_kinds(command)
        ]
        return partial(write_position, suppliers_first=any(map(is_custom_kind, offered)))

    def _resolve(self, handler: Handler[Any]) -> Entries[Any]:
        context = self._context
        name = handler.section
        if name in self._wanted:
            context.result[name] = handler.resolve(self._wanted[name], context)
        return context.result.setdefault(name, context.current.get(name, {}))


def _list_deletions(plan: Plan) -> set[tuple[str, str]]:
    return {(each.section, each.name) for each in plan.changes if each.action == "delete"}


def _describe(
    section: str, name: str, before: Entry[Any] | None, after: Entry[Any] | None
) -> ConfigChange:
    if after and after.replaces:
        before = after.replaces
    old, new = (flatten(each.settings) if each else {} for each in (before, after))
    settings = {
        key: (old.get(key), new.get(key)) for key in new | old if old.get(key) != new.get(key)
    }
    action = "update" if before and after else "create" if after else "delete"
    return ConfigChange(action, section, name, settings)
