"""Suggest the intended name when a node or quota is not found."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from difflib import get_close_matches
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2, quotas_pb2
from raftalloc.errors import RaftallocError, Rejected

if TYPE_CHECKING:
    from raftalloc.client.client import Client

LOOKUP_SECONDS: Final = 2.0
_MISSING_NAME: Final = re.compile(r'"?([^\s"]+)"? (?:not found|does not exist)')


async def add_name_suggestion(client: Client, error: Rejected) -> None:
    """Put the closest existing name in the remedy. A failed lookup leaves the error unchanged."""
    missing = _MISSING_NAME.search(error.message)
    if error.code not in ("UNKNOWN_NODE", "UNKNOWN_QUOTA") or missing is None:
        return
    with suppress(RaftallocError, TimeoutError):
        async with asyncio.timeout(LOOKUP_SECONDS):
            names = await _existing_names(client, error.code)
        by_lowercase = {name.lower(): name for name in names if name != missing[1]}
        if matches := get_close_matches(missing[1].lower(), by_lowercase, n=1):
            error.remedy = f'did you mean "{by_lowercase[matches[0]]}"? Otherwise {error.remedy}'


async def _existing_names(client: Client, code: str) -> list[str]:
    if code == "UNKNOWN_NODE":
        nodes = client.fleet.list_all_nodes(fleet_pb2.ListNodesRequest())
        return [node.node_id async for node in nodes]
    response = await client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
    return [quota.agent_type for quota in response.quotas]
