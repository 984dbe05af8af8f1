"""The options of `analyze forecast` that describe a series in a file."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.client.model.reservations import positive_ms
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftalloc.replay.traces.series import HourlySeries
    from raftalloc.replay.traces.text_file import Warn


@dataclass(frozen=True, slots=True)
class SeriesOptions:
    """Option group that selects a file and its columns."""

    series: Annotated[
        str,
        typer.Option(
            metavar="FILE", help="Forecast a CSV file of times and values, without a cluster."
        ),
    ] = ""
    time_column: Annotated[
        str, typer.Option(metavar="NAME", help="The column of --series that has the times.")
    ] = ""
    value_column: Annotated[
        str, typer.Option(metavar="NAME", help="The column of --series to forecast.")
    ] = ""
    step: Annotated[
        str,
        typer.Option(
            metavar="DURATION", help="The time between the rows of a --series without times."
        ),
    ] = ""

    def check(self) -> None:
        """Raise InvalidRequest for an option that would have no effect."""
        for name in ("time_column", "value_column", "step"):
            if getattr(self, name) and not self.series:
                raise InvalidRequest(name, "applies only to a file", "add --series FILE")
        if self.step and self.time_column:
            raise InvalidRequest("step", "cannot be combined with --time-column", "omit one")

    def read(self, warn: Warn) -> HourlySeries:
        from raftalloc.replay.traces.series import read_series  # Imports numpy.

        step_ms = positive_ms(self.step or None, "step")
        return read_series(
            self.series,
            warn,
            time_column=self.time_column,
            value_column=self.value_column,
            step_ms=step_ms,
        )
