"""Revoked certificates and former principals. A cluster cannot forget either, so neither is pruned."""

from abc import abstractmethod
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, Final

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.client.client import Client
from raftalloc.config import Config
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import Command
from raftalloc.server.convert import access as convert
from raftalloc.server.setup.handler import (
    Context,
    Entries,
    Entry,
    Handler,
    Step,
    without_empty,
)

_EMPTY_SCOPE: Final = "(former principal)"


class DenialHandler[Request](Handler[Request]):
    """A section whose objects are only ever added."""

    permission = access.MANAGE_ACCESS

    @abstractmethod
    async def write(self, request: Request, client: Client) -> None:
        """Add a denial."""

    def resolve(self, wanted: Entries[Request], context: Context) -> Entries[Request]:
        return wanted | context.current.get(self.section, {})

    def steps(
        self, changed: Entries[Request], deleted: Entries[Request], context: Context
    ) -> Iterator[Step]:
        for name, entry in changed.items():
            yield Step([name], partial(self.write, entry.request))


class RevocationHandler(DenialHandler[pb.RevokeCertificateRequest]):
    """`revoked_certificates`."""

    section = "revoked_certificates"

    def parse(self, config: Config) -> Entries[pb.RevokeCertificateRequest]:
        section = config.setup[self.section]
        with section.locate_errors("serial", "reason"):
            return dict(self._entry(**table) for table in section.settings["items"])

    async def read(self, client: Client) -> Entries[pb.RevokeCertificateRequest]:
        revoked = (await client.access.list_access()).revoked_certificates
        return dict(self._entry(each.serial, each.reason) for each in revoked)

    def export(self, entries: Entries[pb.RevokeCertificateRequest]) -> dict[str, Any]:
        return without_empty(revoked_certificates=[each.settings for each in entries.values()])

    def commands(self, requests: list[pb.RevokeCertificateRequest]) -> Iterable[Command]:
        return map(convert.parse_revoke_certificate, requests)

    async def write(self, request: pb.RevokeCertificateRequest, client: Client) -> None:
        await client.access.revoke_certificate(request)

    def _entry(
        self, serial: str, reason: str = ""
    ) -> tuple[str, Entry[pb.RevokeCertificateRequest]]:
        request = pb.RevokeCertificateRequest(serial=serial, reason=reason)
        canonical = convert.parse_revoke_certificate(request).serial
        return canonical, Entry(without_empty(serial=canonical, reason=reason), request)


class FormerPrincipalHandler(DenialHandler[str]):
    """`former_principals`, which do not get the default role.

    A principal becomes one by losing its last binding, so it is given one with an empty scope to lose.
    """

    section = "former_principals"
    needs = ("bindings",)

    def parse(self, config: Config) -> Entries[str]:
        section = config.setup[self.section]
        principals = list(section.settings["items"])
        with section.locate_errors("principal"):
            self.commands(principals)
        return {name: Entry({}, name) for name in principals}

    async def read(self, client: Client) -> Entries[str]:
        listing = await client.access.list_access()
        deleted = set(listing.deleted_quotas)
        bound = {each.principal for each in listing.bindings}
        active = {each.principal for each in listing.bindings if each.quota not in deleted}
        principals = [*listing.former_principals, *sorted(bound - active)]
        return {name: Entry({}, name) for name in principals}

    def resolve(self, wanted: Entries[str], context: Context) -> Entries[str]:
        bindings = (
            each.request for each in context.result["bindings"].values() if each.is_declared
        )
        # An interrupted apply can leave the temporary binding behind.
        active = {each.principal for each in bindings if each.quota != _EMPTY_SCOPE}
        active.add(context.principal)
        context.notes += (
            f"former principal {name} still has a role; remove it with `raftalloc auth unbind`"
            for name in wanted
            if name in active
        )
        unbound = {name: each for name, each in wanted.items() if name not in active}
        return super().resolve(unbound, context)

    def export(self, entries: Entries[str]) -> dict[str, Any]:
        return without_empty(former_principals=list(entries))

    def commands(self, requests: list[str]) -> Iterable[Command]:
        commands: list[Command] = []
        for bind, unbind in map(_bind_and_unbind, requests):
            commands += convert.parse_bind(bind), convert.parse_unbind(unbind)
        return commands

    async def write(self, request: str, client: Client) -> None:
        bind, unbind = _bind_and_unbind(request)
        await client.access.bind(bind)
        await client.access.unbind(unbind)


def _bind_and_unbind(principal: str) -> tuple[pb.BindRequest, pb.UnbindRequest]:
    binding = pb.Binding(principal=principal, role="node", quota=_EMPTY_SCOPE, pool=_EMPTY_SCOPE)
    return pb.BindRequest(binding=binding), pb.UnbindRequest(
        principal=principal, quota=_EMPTY_SCOPE
    )
