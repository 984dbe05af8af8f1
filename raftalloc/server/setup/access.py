"""Custom roles, bindings, the default role and limits of principals. Tokens have no file form."""

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.client.client import Client
from raftalloc.client.model.requests import parse_priority
from raftalloc.config import Config
from raftalloc.config.document import suggest
from raftalloc.config.quotas import DEFAULT, ROOT
from raftalloc.config.source import Section
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import PRIORITY_NAMES, Command
from raftalloc.core.model.rejections import UNKNOWN_BINDING
from raftalloc.core.model.required_rules import RULES_REMEDY
from raftalloc.errors import Forbidden, Rejected
from raftalloc.server.convert import access as convert
from raftalloc.server.setup.handler import (
    Context,
    Entries,
    Entry,
    Handler,
    PerObjectHandler,
    Step,
    without_empty,
)
from raftalloc.server.setup.quotas import find_undefined

_IMPLICIT: Final = "implicit"


class RoleHandler(PerObjectHandler[pb.SetRoleRequest]):
    """`roles.custom`."""

    section = "roles"
    permission = access.MANAGE_ACCESS

    def parse(self, config: Config) -> Entries[pb.SetRoleRequest]:
        entries = {}
        section = config.setup[self.section]
        for name, permissions in section.settings.items():
            with section.child(name).locate_errors("permissions", "name"):
                entries[name] = self._entry(pb.Role(name=name, permissions=permissions))
        return entries

    async def read(self, client: Client) -> Entries[pb.SetRoleRequest]:
        roles = (await client.access.list_access()).roles
        return {each.name: self._entry(each) for each in roles if not each.built_in}

    def export(self, entries: Entries[pb.SetRoleRequest]) -> dict[str, Any]:
        return {
            "roles": {
                "custom": {name: each.settings["permissions"] for name, each in entries.items()}
            }
        }

    def commands(self, requests: list[pb.SetRoleRequest]) -> Iterable[Command]:
        return map(convert.parse_set_role, requests)

    async def write(self, request: pb.SetRoleRequest, client: Client) -> None:
        await client.access.set_role(request)

    async def delete(self, request: pb.SetRoleRequest, client: Client) -> None:
        await client.access.delete_role(pb.DeleteRoleRequest(name=request.role.name))

    def _entry(self, role: pb.Role) -> Entry[pb.SetRoleRequest]:
        request = pb.SetRoleRequest(role=role)
        return Entry({"permissions": list(convert.parse_set_role(request).permissions)}, request)


class BindingHandler(Handler[pb.Binding]):
    """`bindings`. Pruning spares the caller's right to manage access, so that it can apply again."""

    section = "bindings"
    permission = access.MANAGE_ACCESS
    needs = ("quotas", "roles")

    def __init__(self) -> None:
        self._undefined_scopes: set[str] = set()  # As of `read`, for `export`.
        self._token_counts = Counter[str]()  # By principal, as of `read`.
        self._has_caller_role = True  # As of `read`.

    def parse(self, config: Config) -> Entries[pb.Binding]:
        entries = {}
        section = config.setup[self.section]
        for principal, tables in section.settings.items():
            source = section.child(principal)
            for table in map(dict, tables):
                table.pop(_IMPLICIT, None)
                with source.locate_errors("principal"):
                    if "max_priority" in table:
                        table["max_priority"] = parse_priority(table["max_priority"])
                    name, entry = self._entry(pb.Binding(principal=principal, **table), source)
                if name in entries:
                    raise source.error("", f"binds {name} twice", "remove one of them")
                entries[name] = entry
        return entries

    async def read(self, client: Client) -> Entries[pb.Binding]:
        listing = await client.access.list_access()
        self._token_counts = Counter(each.principal for each in listing.tokens)
        self._has_caller_role = any(each.name == access.CALLER for each in listing.roles)
        # A binding to a deleted quota allows nothing here, but would work in a new cluster.
        deleted = set(listing.deleted_quotas)
        with suppress(Forbidden):  # A custom role may manage access without seeing quotas.
            scopes = (each.quota for each in listing.bindings)
            self._undefined_scopes = await find_undefined(client, scopes)
        return {
            name: replace(entry, is_declared=entry.request.quota not in deleted)
            for name, entry in map(self._entry, listing.bindings)
        }

    def may_prune(self, _entry: Entry[pb.Binding], _context: Context, /) -> bool:
        return True

    def resolve(self, wanted: Entries[pb.Binding], context: Context) -> Entries[pb.Binding]:
        for entry in wanted.values():
            _check_role(entry, context)
            is_built_in = access.CALLER not in context.result["roles"]
            if entry.request.role == access.CALLER and is_built_in and not self._has_caller_role:
                raise entry.error(
                    "", f"the role {access.CALLER} needs rules version 14", RULES_REMEDY
                )
        if "quotas" in context.result:  # Otherwise the caller cannot see them.
            self._check_quotas(wanted, context)
        result = super().resolve(wanted, context)
        roles = {
            name: each.settings["permissions"]
            for name, each in context.current.get("roles", {}).items()
        }
        roles = access.BUILT_IN_ROLES | roles
        for name, entry in context.current.get(self.section, {}).items():
            binding = entry.request
            is_own = binding.principal == context.principal and not (binding.quota or binding.pool)
            if is_own and name not in result and self.permission in roles.get(binding.role, ()):
                context.notes.append(
                    f"your own binding, {name}, is kept; remove it with `raftalloc auth unbind`"
                )
                result[name] = entry
        return result

    def _check_quotas(self, wanted: Entries[pb.Binding], context: Context) -> None:
        """Reject a new binding to an undefined quota, and warn of one that the cluster has already."""
        known = {"", ROOT, DEFAULT}
        known.update(name for name, each in context.result["quotas"].items() if each.is_declared)
        tables = context.config.setup[self.section].settings
        for name, entry in wanted.items():
            quota = entry.request.quota
            own = tables[entry.request.principal]
            is_implicit = any(each.get(_IMPLICIT) and each.get("quota") == quota for each in own)
            if quota in known or is_implicit:
                continue
            if context.may_exist or name in context.current.get(self.section, {}):
                context.notes.append(f"the binding {name} names a quota that is not defined")
            else:
                remedy = f"define it under `limits`, or {suggest(quota, known - {''}):.200}"
                raise entry.error("", f"quota {quota!r:.70} not found", remedy)

    def export(self, entries: Entries[pb.Binding]) -> dict[str, Any]:
        tables: dict[str, list[Any]] = {}
        for entry in entries.values():
            marks = {_IMPLICIT: True} if entry.request.quota in self._undefined_scopes else {}
            tables.setdefault(entry.request.principal, []).append(entry.settings | marks)
        return {self.section: tables}

    def commands(self, requests: list[pb.Binding]) -> Iterable[Command]:
        return (convert.parse_bind(pb.BindRequest(binding=each)) for each in requests)

    def steps(
        self, changed: Entries[pb.Binding], deleted: Entries[pb.Binding], context: Context
    ) -> Iterator[Step]:
        for name, entry in changed.items():
            yield Step([name], partial(self._bind, entry.request))
        kept = [each.request for each in context.result[self.section].values()]
        losers = {each.request.principal for each in deleted.values()}
        self._note_revocations(losers - {each.principal for each in kept}, context)
        for name, entry in deleted.items():
            yield Step([name], partial(self._unbind, entry.request), is_deletion=True)

    def _note_revocations(self, principals: set[str], context: Context) -> None:
        context.notes += (
            f"removing the last binding of {name} revokes its tokens ({self._token_counts[name]})"
            for name in sorted(principals)
            if self._token_counts[name]
        )

    async def _bind(self, binding: pb.Binding, client: Client) -> None:
        await client.access.bind(pb.BindRequest(binding=binding))

    async def _unbind(self, binding: pb.Binding, client: Client) -> None:
        scope = without_empty(
            principal=binding.principal, role=binding.role, quota=binding.quota, pool=binding.pool
        )
        try:
            await client.access.unbind(pb.UnbindRequest(**scope, exact=True))
        except Rejected as error:
            if error.code != UNKNOWN_BINDING:
                raise

    def _entry(
        self, given: pb.Binding, source: Section | None = None
    ) -> tuple[str, Entry[pb.Binding]]:
        bind = convert.parse_bind(pb.BindRequest(binding=given))
        ceiling = PRIORITY_NAMES[bind.max_priority].lower()
        settings = without_empty(
            role=bind.role, quota=bind.quota, pool=bind.pool, max_priority=ceiling
        )
        name = f"{bind.principal} as {bind.role} for {access.describe_scope(bind.quota, bind.pool)}"
        return name, Entry(settings, given, source)


class DefaultRoleHandler(Handler[pb.SetDefaultRoleRequest]):
    """`default_role`, which overrides the replicas' own `roles.default`."""

    section = "default_role"
    permission = access.MANAGE_ACCESS
    needs = ("roles",)

    def parse(self, config: Config) -> Entries[pb.SetDefaultRoleRequest]:
        section = config.setup[self.section]
        return {
            "": Entry(dict(section.settings), pb.SetDefaultRoleRequest(**section.settings), section)
        }

    async def read(self, client: Client) -> Entries[pb.SetDefaultRoleRequest]:
        role = (await client.access.list_access()).default_role
        return {"": Entry({"role": role}, pb.SetDefaultRoleRequest(role=role))}

    def resolve(
        self, wanted: Entries[pb.SetDefaultRoleRequest], context: Context
    ) -> Entries[pb.SetDefaultRoleRequest]:
        if wanted[""].request.role != access.NO_ROLE:
            _check_role(wanted[""], context)
        return wanted

    def export(self, entries: Entries[pb.SetDefaultRoleRequest]) -> dict[str, Any]:
        return {self.section: entries[""].request.role}

    def commands(self, requests: list[pb.SetDefaultRoleRequest]) -> Iterable[Command]:
        return map(convert.parse_set_default_role, requests)

    def steps(
        self,
        changed: Entries[pb.SetDefaultRoleRequest],
        deleted: Entries[pb.SetDefaultRoleRequest],
        context: Context,
    ) -> Iterator[Step]:
        request = changed[""].request
        if request.role != access.NO_ROLE:
            context.notes.append(
                f"default_role opens the cluster: every certificate without a binding gets the role "
                f"{request.role}; unless you chose that, set it to none"
            )
        yield Step([""], lambda client: client.access.set_default_role(request))


class PrincipalLimitHandler(PerObjectHandler[pb.PrincipalLimits]):
    """`principal_limits`. A principal without any limit has no entry."""

    section = "principal_limits"
    permission = access.MANAGE_ACCESS

    def parse(self, config: Config) -> Entries[pb.PrincipalLimits]:
        entries = {}
        for section in config.setup[self.section].children():
            limits = pb.PrincipalLimits(principal=section.name, **section.settings)
            with section.locate_errors("principal"):
                self.commands([limits])
            entries[section.name] = self._entry(limits)
        return entries

    async def read(self, client: Client) -> Entries[pb.PrincipalLimits]:
        entries = map(self._entry, (await client.access.list_access()).limits)
        return {each.request.principal: each for each in entries if each.settings}

    def resolve(
        self, wanted: Entries[pb.PrincipalLimits], context: Context
    ) -> Entries[pb.PrincipalLimits]:
        result = super().resolve(wanted, context)
        return {name: each for name, each in result.items() if each.settings}

    def commands(self, requests: list[pb.PrincipalLimits]) -> Iterable[Command]:
        return [
            convert.parse_set_limits(pb.SetPrincipalLimitsRequest(limits=each)) for each in requests
        ]

    async def write(self, request: pb.PrincipalLimits, client: Client) -> None:
        await client.access.set_principal_limits(pb.SetPrincipalLimitsRequest(limits=request))

    async def delete(self, request: pb.PrincipalLimits, client: Client) -> None:
        await self.write(pb.PrincipalLimits(principal=request.principal), client)

    def _entry(self, limits: pb.PrincipalLimits) -> Entry[pb.PrincipalLimits]:
        return Entry(
            {key.name: value for key, value in limits.ListFields() if key.name != "principal"},
            limits,
        )


def _check_role(entry: Entry[Any], context: Context) -> None:
    role = entry.request.role
    known = [*access.BUILT_IN_ROLES, *context.result["roles"]]
    if role not in known:
        remedy = f"define it under roles.custom, or {suggest(role, known):.200}"
        raise entry.error("", f"role {role!r:.70} not found", remedy)
