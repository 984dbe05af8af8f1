"""Warn of a new budget that is spent, and of a removed one that was all that admitted a team's calls."""

import contextlib
from typing import TYPE_CHECKING

from raftalloc.api.v1 import quotas_pb2
from raftalloc.cli import output
from raftalloc.manager.change_warnings import check_budgets, read_quotas

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.cli.connection import Connection
    from raftalloc.manager.change_warnings import Quotas


def warn_about_budgets(
    connection: Connection, before: quotas_pb2.QuotaUsage | None, after: quotas_pb2.QuotaUsage
) -> None:
    """Print the warnings for a change that has been made. A failed lookup does not fail the command."""
    name = after.agent_type
    if before is None or before.allowance != after.allowance:
        _print_warnings(connection, {name: before} if before else {}, {name: after})


@contextlib.contextmanager
def warning_about_budgets(connection: Connection) -> Iterator[None]:
    """Print those warnings for every quota that the block changes."""
    before = connection.call(read_quotas)
    yield
    _print_warnings(connection, before, connection.call(read_quotas))


def _print_warnings(connection: Connection, before: Quotas, after: Quotas) -> None:
    for warning in connection.call(lambda client: check_budgets(client, before, after)):
        output.print_line(f"warning: {warning}", error=True)
