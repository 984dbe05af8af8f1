"""Point out that a quota's limit on a rate caps allocations, and paces no calls."""

import shlex
from typing import TYPE_CHECKING, Final

from raftalloc.cli import output
from raftalloc.core.model.quotas.periods import rate_period_ms
from raftalloc.errors import RaftallocError
from raftalloc.manager.change_warnings import read_limits
from raftalloc.values.rates import Rate

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.api.v1 import quotas_pb2
    from raftalloc.cli.connection import Connection
    from raftalloc.client.client import Client

_MILLI: Final = 1_000
_HOUR_MS: Final = 3_600_000


def note_unpaced_rates(
    connection: Connection, quota: quotas_pb2.QuotaNode, changed: Collection[str]
) -> None:
    """Give the command that paces calls, unless the quota has a rate limit already."""
    kinds = [kind for kind in changed if rate_period_ms(kind) and kind in quota.limits]
    paced = connection.call(lambda client: _paced_names(client, quota.name)) if kinds else ()
    for kind in kinds:
        subtype = kind.partition(".")[2]
        if subtype in paced:
            continue
        message = f"note: {kind} caps the rate that {quota.name} can allocate, not its calls"
        if amount := quota.limits[kind]:
            name = "NAME" if subtype in ("", "*") else subtype
            arguments = (name, "--quota", quota.name, f"requests={_whole_rate(kind, amount)}")
            message += f"; to pace calls, run `raftalloc limit set {shlex.join(arguments)}`"
        output.print_line(message, error=True)


async def _paced_names(client: Client, quota: str) -> list[str]:
    try:
        limits = await read_limits(client)
        return [each.name for each in limits if each.quota == quota and not each.each_agent]
    except RaftallocError:
        return []  # Advice must not make a completed change look as if it had failed.


def _whole_rate(kind: str, thousandths: int) -> Rate:
    """Convert to a whole number of calls, per hour if the kind's own period has a fraction."""
    period_ms = _HOUR_MS if thousandths % _MILLI else rate_period_ms(kind)
    return Rate(max(1, thousandths * period_ms // (rate_period_ms(kind) * _MILLI)), period_ms)
