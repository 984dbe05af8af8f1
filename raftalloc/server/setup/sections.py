"""The handlers in the order in which their sections are written, and the export of them all."""

from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import Message

from raftalloc.api.unparsed import has_unknown_fields
from raftalloc.client.client import Client
from raftalloc.errors import Forbidden
from raftalloc.server.setup import (
    access,
    denials,
    nodes,
    pools,
    prices,
    queue,
    quotas,
    rate_limits,
    reservations,
)
from raftalloc.server.setup.handler import Handler

_ACCESS_HANDLERS: Final = (
    access.RoleHandler,
    access.BindingHandler,
    denials.DenialHandler,
    access.DefaultRoleHandler,
    access.PrincipalLimitHandler,
)
"""An export lists these sections last, whatever the order in which they are applied."""


def create_handlers() -> list[Handler[Any]]:
    """Return new handlers. Pools precede their nodes, so that none is ever open to the wrong tenant."""
    return [
        queue.QueueHandler(),
        prices.PriceHandler(),
        quotas.QuotaHandler(),
        pools.PoolHandler(),
        nodes.NodeHandler("nodes"),
        nodes.NodeHandler("providers"),
        rate_limits.RateLimitHandler(),
        access.RoleHandler(),
        access.BindingHandler(),
        denials.RevocationHandler(),
        denials.FormerPrincipalHandler(),
        reservations.ReservationHandler(),  # The owner's bindings decide its tenant.
        access.DefaultRoleHandler(),
        access.PrincipalLimitHandler(),
    ]


def write_position(section: str, *, suppliers_first: bool) -> int:
    """Return a stable sort key for writes. Quotas and prices can only name a registered custom kind."""
    return int(not (suppliers_first and section in ("pools", "nodes", "providers")))


async def export_setup(client: Client, warn: Callable[[str], None]) -> dict[str, Any]:
    """Return the set-up as the values of a file. Anything that is left out is named to `warn`."""
    document: dict[str, Any] = {}
    failures: dict[str, Forbidden] = {}
    for handler in sorted(create_handlers(), key=lambda each: isinstance(each, _ACCESS_HANDLERS)):
        try:
            entries = await handler.read(client)
        except Forbidden as error:
            failures[handler.section] = error
            continue
        for name, entry in entries.items():
            if isinstance(entry.request, Message) and has_unknown_fields(entry.request):
                warn(f"left out settings of {handler.section}.{name} that need a newer client")
        exported = {name for name, entry in entries.items() if entry.is_declared}
        document |= handler.export({name: entries[name] for name in sorted(exported)})
    if failures:
        cause = next(iter(failures.values()))
        if not document:
            raise cause
        warn(f"left out {', '.join(failures)}: {cause}")
    return document
