"""The `--index` and `--time` options, which select a past state."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.api.v1 import events_pb2
from raftalloc.cli import arguments, output
from raftalloc.cli.connection import cluster_now_ms
from raftalloc.errors import Compacted, InvalidRequest
from raftalloc.values.times import is_relative_time

if TYPE_CHECKING:
    from raftalloc.cli.connection import Connection

_FIRST_ENTRIES: Final = 16
"""Enough entries to reach the first event, which follows Raft's own entries."""

IndexOption = Annotated[
    int, typer.Option("--index", metavar="N", min=0, help="Use the state at this log index.")
]
TimeOption = Annotated[
    str,
    typer.Option(
        "--time",
        metavar="TIME",
        help="Use the state at this time, such as 2026-12-01T09:00:00Z or -2h.",
    ),
]


@dataclass(frozen=True, slots=True)
class AtOptions:
    """A point in the log, selected by index or time. Both are optional."""

    index: IndexOption = 0
    time: TimeOption = ""

    @property
    def is_set(self) -> bool:
        """Whether either option was passed."""
        return bool(self.index or self.time)

    def resolve(self, connection: Connection) -> tuple[int, int]:
        """Return `(at_index, at_time_ms)`, reading the cluster clock for a relative time."""
        if self.index and self.time:
            raise InvalidRequest("time", "cannot be combined with --index", "pass only one of them")
        if not self.time:
            return self.index, 0
        if is_relative_time(self.time):
            now_ms = connection.call(cluster_now_ms)
            time_ms = arguments.parse_past_time(self.time, field="time", now_ms=now_ms)
        else:
            time_ms = arguments.parse_time(self.time, field="time", now_ms=0)
        _warn_if_before_creation(connection, time_ms)
        return 0, time_ms


def _warn_if_before_creation(connection: Connection, time_ms: int) -> None:
    """Explain on stderr why the state at `time_ms` is empty, if it predates the cluster."""
    request = events_pb2.ReadRequest(from_index=1, page_size=_FIRST_ENTRIES)
    try:
        events = connection.call(lambda client: client.events.read(request)).events
    except Compacted:
        return  # The query itself reports a time that is no longer retained.
    if events and time_ms < events[0].at_ms:
        output.print_wrapped(
            f"the cluster did not exist yet at {output.format_time(time_ms)};"
            f" it was created at {output.format_time(events[0].at_ms)}",
            error=True,
        )
