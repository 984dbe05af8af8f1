"""The handlers in the order in which their sections are written, and the export of them all."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from google.protobuf.message import Message

from raftalloc.api.unparsed import has_unknown_fields
from raftalloc.client.client import Client
from raftalloc.client.rpc.status import UnknownMethod
from raftalloc.errors import Forbidden, RaftallocError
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
_RAISE_RULES: Final = "run `raftalloc admin raise-rules 10` and export again"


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
    failures: dict[str, RaftallocError] = {}
    for handler in sorted(create_handlers(), key=lambda each: isinstance(each, _ACCESS_HANDLERS)):
        try:
            entries = await handler.read(client)
        except (Forbidden, UnknownMethod) as error:
            failures[handler.section] = error
            continue
        has_denials = entries and isinstance(handler, denials.DenialHandler)
        if has_denials and not await denials.can_export(client):
            warn(
                f"left out {handler.section}, which releases before 0.10.0 cannot load; {_RAISE_RULES}"
            )
            continue
        if isinstance(handler, rate_limits.RateLimitHandler) and await rate_limits.hides_nested(
            entries, client
        ):
            warn(
                "left out which limits for each agent are nested, since this server does not say; "
                "upgrade it and export again, or a tenant's limit may replace its parent's in a new cluster"
            )
        has_nested = any(entry.settings.get("nested") for entry in entries.values())
        if has_nested and not await denials.can_export(client):
            # Leaving it out would lift the limit of a tenant's parent.
            warn(
                "kept `nested`, which releases before 0.10.0 cannot load; export again after a rollback"
            )
        for name, entry in entries.items():
            if isinstance(entry.request, Message) and has_unknown_fields(entry.request):
                warn(f"left out settings of {handler.section}.{name} that need a newer client")
        exported = {name for name, entry in entries.items() if entry.is_declared}
        omits_bindings = isinstance(handler, access.BindingHandler) and exported != entries.keys()
        if omits_bindings and not await denials.can_export(client):
            # Without `former_principals`, a principal that lost its binding would get the default role.
            warn(
                f"kept bindings to deleted quotas, which would work again in a new cluster; {_RAISE_RULES}"
            )
            exported = set(entries)
        document |= handler.export({name: entries[name] for name in sorted(exported)})
    if failures:
        cause = next(iter(failures.values()))
        if not document:
            raise cause
        warn(f"left out {', '.join(failures)}: {cause}")
    settings = list(_find_settings_of_rules_10(document))
    if settings and not await denials.can_export(client):
        for table, key in settings:
            del table[key]
        keys = ", ".join(sorted({f"`{key}`" for _, key in settings}))
        warn(f"left out {keys}, which releases before 0.10.0 cannot load; {_RAISE_RULES}")
    return document


def _find_settings_of_rules_10(document: dict[str, Any]) -> Iterator[tuple[dict[str, Any], str]]:
    """Yield each table and key that only an export under rules version 10 may have."""
    for table in document.get("reservations", {}).values():
        yield from ((table, key) for key in ("owner", "limited_protection") if key in table)
    for provider in document.get("rate_limits", {}).values():
        tables = provider.get("quotas", {}).values()
        yield from ((table, "implicit") for table in tables if "implicit" in table)
