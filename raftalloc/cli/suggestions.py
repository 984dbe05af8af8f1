"""Suggest the intended name of a missing node, quota, pool or trigger, or the intended command."""

import asyncio
import re
import shlex
from contextlib import suppress
from difflib import get_close_matches
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2, quotas_pb2
from raftalloc.core.model.quantities import BASE_KINDS, PROVIDER, base_kind, kind_scope
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.client import Client

LOOKUP_SECONDS: Final = 2.0
_NOT_FOUND: Final = re.compile(r'"?([^\s"]+)"? (?:not found|does not exist)')
_MISSING_NAME: Final = {
    "UNKNOWN_NODE": _NOT_FOUND,
    "UNKNOWN_QUOTA": _NOT_FOUND,
    "UNKNOWN_POOL": _NOT_FOUND,
    "UNKNOWN_TRIGGER": re.compile(r"waiting for trigger (.+)"),
}


def reject_provider_capacity(name: str, words: Sequence[str], field: str) -> None:
    """Name `node register` if another command is given a provider's `KIND=AMOUNT`."""
    if amounts := [word for word in words if kind_scope(word.partition("=")[0]) == PROVIDER]:
        command = _register_command(name, amounts)
        raise InvalidRequest(
            field, f"{amounts[0]!r:.60} is a provider's capacity", f"run `{command}`"
        )


def _register_command(name: str, amounts: Sequence[str]) -> str:
    return shlex.join(["raftalloc", "node", "register", name, "--provider", *amounts])


def reject_resource_limits(name: str, words: Sequence[str], field: str) -> None:
    """Name the command that limits resources, if they are given as rates."""
    for word in words:
        kind, _, count = word.partition("=")
        if kind in ("connections", "max_connections") and count:
            limit = shlex.join(["raftalloc", "limit", "set", name, f"concurrency={count}"])
            register = _register_command(name, [f"db_connections={count}"])
            remedy = (
                f"for an API's calls in flight, run `{limit}`; for a database, run `{register}`"
            )
            raise InvalidRequest(field, f"{word!r:.60} is not a rate", remedy)
    reject_provider_capacity(name, words, field)
    if amounts := [word for word in words if base_kind(word.partition("=")[0]) in BASE_KINDS]:
        command = shlex.join(["raftalloc", "quota", "set", name, *amounts])
        raise InvalidRequest(
            field, f"{amounts[0]!r:.60} is not a rate", f"to limit a team, run `{command}`"
        )


async def add_name_suggestion(client: Client, error: Rejected) -> None:
    """Put the closest existing name in the remedy. A failed lookup leaves the error unchanged."""
    pattern = _MISSING_NAME.get(error.code)
    if missing := pattern and pattern.search(error.message):
        for name in (await _closest_names(client, error.code, [missing[1]])).values():
            error.remedy = f'did you mean "{name}"? Otherwise {error.remedy}'


async def closest_quota_names(client: Client, missing: Sequence[str]) -> dict[str, str]:
    """Return the closest existing quota for each missing name that has one."""
    return await _closest_names(client, "UNKNOWN_QUOTA", missing)


async def _closest_names(client: Client, code: str, missing: Sequence[str]) -> dict[str, str]:
    names = []
    with suppress(RaftallocError, TimeoutError):
        async with asyncio.timeout(LOOKUP_SECONDS):
            names = await _existing_names(client, code)
    by_lowercase = {name.lower(): name for name in names if name and name not in missing}
    return {
        name: by_lowercase[match]
        for name in missing
        for match in get_close_matches(name.lower(), by_lowercase, n=1)
    }


async def _existing_names(client: Client, code: str) -> list[str]:
    if code == "UNKNOWN_NODE":
        nodes = client.fleet.list_all_nodes(fleet_pb2.ListNodesRequest())
        return [node.node_id async for node in nodes]
    if code == "UNKNOWN_POOL":
        return [pool.spec.name for pool in (await client.pools.list_pools()).pools]
    if code == "UNKNOWN_TRIGGER":
        found = (await client.reservations.list()).reservations
        return [each.template.on_trigger for each in found if each.state == each.STATE_CONDITIONAL]
    response = await client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
    return [quota.agent_type for quota in response.quotas]
