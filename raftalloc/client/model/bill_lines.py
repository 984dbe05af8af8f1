"""The columns of a bill's lines, which the CLI and the web UI share."""

from typing import TYPE_CHECKING, Final

from raftalloc.values.text import csv_cell

if TYPE_CHECKING:
    from raftalloc.api.v1 import analytics_pb2

COLUMNS: Final = (
    "team", "quota", "item", "model", "quantity", "unit", "amount", "currency", "incomplete", "note",
)  # fmt: skip
_NUMBERS: Final = ("quantity", "amount")


def to_record(line: analytics_pb2.CostLine, currency: str) -> dict[str, str | bool]:
    """Return a line by `COLUMNS`. Its numbers stay strings, because a float would round them."""
    values = (
        line.team, line.agent_type, line.item, line.model or line.gpu_model, line.quantity, line.unit,
        line.amount, currency, line.incomplete, line.note,
    )  # fmt: skip
    return dict(zip(COLUMNS, values, strict=True))


def to_csv_row(line: analytics_pb2.CostLine, currency: str) -> list[str]:
    """Return a line's cells. A negative number is not a formula, so only text is escaped."""
    return [
        str(value).lower() if name in _NUMBERS or isinstance(value, bool) else csv_cell(value)
        for name, value in to_record(line, currency).items()
    ]
