"""The `--index` and `--time` options, which select a past state."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.cli import arguments
from raftalloc.cli.connection import cluster_now_ms
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftalloc.cli.connection import Connection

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
        if not arguments.is_relative_time(self.time):
            return 0, arguments.parse_time(self.time, field="time", now_ms=0)
        now_ms = connection.call(cluster_now_ms)
        return 0, arguments.parse_past_time(self.time, field="time", now_ms=now_ms)
