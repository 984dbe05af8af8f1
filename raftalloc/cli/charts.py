"""Charts drawn with text characters. Every scale starts at zero."""

import math
from itertools import pairwise
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

_LEVELS: Final = " ▁▂▃▄▅▆▇█"


def format_number(value: float) -> str:
    """Format with about three significant digits, but never round the whole part."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}" if abs(value) >= 0.001 else f"{value:.1g}"


def bar(value: float, whole: float, width: int = 16) -> str:
    """Draw a share as `████····`. Any positive share fills at least one cell."""
    filled = min(width, math.ceil(value / whole * width)) if whole > 0 else 0
    return "█" * filled + "·" * (width - filled)


def sparkline(values: Sequence[float], top: float, width: int) -> str:
    """Draw a series on one line. A cell shows the peak of the values that it covers."""
    steps = len(_LEVELS) - 1
    return "".join(
        _LEVELS[min(steps, math.ceil(max(each) / top * steps))] if top > 0 else " "
        for each in _split(values, width)
    )


def forecast_chart(
    history: Sequence[float],
    forecast: Sequence[tuple[float, float, float]],
    capacity: float | None,
    width: int,
    height: int = 10,
) -> list[str]:
    """Draw the history as an area, then each (lower, mean, upper) as `●` in a band of `░`.

    A column shows the highest point that it covers. Capacity is a line, unless it is so far above
    the demand that it would flatten the chart.
    """
    per_column = math.ceil((len(history) + len(forecast)) / width)
    past = [max(each) for each in _split(history, math.ceil(len(history) / per_column))]
    future = [
        forecast[max(hours, key=lambda hour: forecast[hour][1])]
        for hours in _spans(len(forecast), math.ceil(len(forecast) / per_column))
    ]
    top = max(*past, *(upper for _, _, upper in future)) or 1.0
    if capacity is not None and capacity <= 3 * top:
        top = max(top, capacity)

    def row_of(value: float) -> int:
        return max(1, math.ceil(value / top * height - 1e-9))

    lines = []
    for row in range(height, 0, -1):
        is_capacity = capacity is not None and row_of(capacity) == row
        blank = "─" if is_capacity else " "
        eighths = (min(8, math.ceil((each / top * height - row + 1) * 8)) for each in past)
        cells = [_LEVELS[each] if each > 0 else blank for each in eighths]
        for lower, mean, upper in future:
            is_inside = row_of(lower) <= row <= row_of(upper)
            cells.append("●" if row_of(mean) == row else "░" if is_inside else blank)
        label = format_number(top * row / height) if row % (height // 2) == 0 else ""
        lines.append(f"{label:>10} ┤{''.join(cells)}".rstrip())
    return [*lines, f"{0:>10} └{'─' * len(past)}┬{'─' * (len(future) - 1)}"]


def _spans(count: int, parts: int) -> list[range]:
    parts = min(parts, count)
    edges = [count * part // parts for part in range(parts + 1)] if parts else []
    return [range(start, end) for start, end in pairwise(edges)]


def _split(values: Sequence[float], parts: int) -> list[Sequence[float]]:
    return [values[each.start : each.stop] for each in _spans(len(values), parts)]
