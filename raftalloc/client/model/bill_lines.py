"""The columns of a bill's lines, which the CLI and the web UI share.

Columns:
    `team`, `quota`: The payer. A quota that moved has rows under each of its teams. Both are empty for a
        migration's replacement.
    `item`, `model`: One of the items below, and the model of the API or GPU.
    `quantity`, `unit`: Unit-hours such as `cores x h`, or `tokens` or `requests`.
    `amount`, `currency`: The cost at the prices of each time. A row covers the whole period, also across a
        price change.
    `incomplete`, `note`: `true` for usage without a price, which has a row of its own with the amount 0, and an
        explanation of the row.

Items:
    `KIND`, `KIND:CLASS`: Allocated and reserved capacity.
    `PROVIDER:DIMENSION`: Requests, or one kind of token, at a price per million.
    `PROVIDER:reported_cost`: The tokens of calls that carried their cost as one figure, and that cost less the
        discount.
    `PROVIDER:DIMENSION_credit`: Those of these tokens whose price was corrected later, as a negative quantity
        at the flat list price less the discount. The row `PROVIDER:DIMENSION` charges them at the corrected
        price.
    `PROVIDER:unmetered`: Calls that reported no usage, so that their cost is unknown.
"""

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
