"""Collect benchmark results, and report their medians and the ratios within one run."""

import statistics
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence


@dataclass(slots=True)
class Figure:
    """One measurement's values across runs."""

    unit: str
    values: list[float] = field(default_factory=list)

    def add(self, value: float) -> None:
        self.values.append(round(value, 3))

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    def to_json(self) -> dict[str, Any]:
        """Return the JSON form."""
        return {
            "min": min(self.values),
            "median": self.median,
            "max": max(self.values),
            "unit": self.unit,
        }


class Figures:
    """Figures by benchmark and name. Ratios use only medians from the same invocation."""

    def __init__(self) -> None:
        self.ratios: dict[str, float] = {}
        self._by_bench: dict[str, dict[str, Figure]] = defaultdict(dict)
        self._costs: dict[tuple[str, str], dict[tuple[str, str], Figure]] = defaultdict(dict)

    def add(self, bench: str, name: str, value: float, unit: str) -> None:
        figure = self._by_bench[bench].setdefault(name, Figure(unit))
        assert figure.unit == unit, f"{bench} {name} is in {figure.unit}, not in {unit}"
        figure.add(value)

    def add_cost(
        self, bench: str, case: str, process: str, part: str, value: float, unit: str
    ) -> None:
        """Add a process's cost for one part of the work. Costs are shown in a separate table."""
        self._costs[bench, case].setdefault((process, part), Figure(unit)).add(value)

    def median(self, bench: str, name: str) -> float | None:
        """Return the median so far, or None if the figure was not measured."""
        figure = self._by_bench.get(bench, {}).get(name)
        return None if figure is None else figure.median

    def relate(
        self, name: str, over: tuple[str, str], under: Sequence[tuple[str, str, float]]
    ) -> None:
        """Record the ratio of `over` to the weighted sum of `under`, if all of them were measured."""
        top = self.median(*over)
        parts = [(self.median(bench, figure), factor) for bench, figure, factor in under]
        bottom = sum(value * factor for value, factor in parts if value is not None)
        if top is not None and bottom and all(value is not None for value, _ in parts):
            self.ratios[name] = round(top / bottom, 3)

    def to_json(self) -> dict[str, Any]:
        """Return the JSON form."""
        benches: dict[str, Any] = {
            bench: {name: figure.to_json() for name, figure in figures.items()}
            for bench, figures in self._by_bench.items()
        }
        for (bench, case), costs in self._costs.items():
            result = {
                f"{case}{process}_{part}": cost.to_json() for (process, part), cost in costs.items()
            }
            benches.setdefault(bench, {}).update(result)
        return {**benches, "ratios": self.ratios}

    def table(self) -> Iterator[str]:
        """Yield the lines of the text report."""
        for bench, figures in self._by_bench.items():
            yield f"{bench:<44} {'min':>12} {'median':>12} {'max':>12}"
            for name, figure in figures.items():
                low, middle, high = min(figure.values), figure.median, max(figure.values)
                yield f"  {name:<42} {_text(low)} {_text(middle)} {_text(high)}  {figure.unit}"
        for (bench, case), costs in self._costs.items():
            yield from _table_of_costs(f"{bench} {case}".strip(" _"), costs)
        if self.ratios:
            yield "ratios of medians of this run"
            yield from (f"  {name:<68} {_text(value)}" for name, value in self.ratios.items())


def _table_of_costs(title: str, costs: dict[tuple[str, str], Figure]) -> Iterator[str]:
    """Yield a table of medians, with a row per part, a column per process and a total."""
    processes, parts = (list(dict.fromkeys(column)) for column in zip(*costs, strict=True))
    unit = next(iter(costs.values())).unit
    yield f"{f'{title}, {unit}':<44} {' '.join(f'{process:>12}' for process in processes)}"
    rows = {part: [costs[process, part].median for process in processes] for part in parts}
    rows["total"] = [sum(column) for column in zip(*rows.values(), strict=True)]
    for part, row in rows.items():
        yield f"  {part:<42} {' '.join(map(_text, row))}"


def quantiles_ms(seconds: Iterable[float]) -> tuple[float, float]:
    """Convert seconds to the median and 99th percentile in milliseconds, or zeros if empty."""
    ordered = sorted(seconds)
    if not ordered:
        return 0.0, 0.0
    last = len(ordered) - 1
    return ordered[len(ordered) // 2] * 1000, ordered[min(last, len(ordered) * 99 // 100)] * 1000


def _text(value: float) -> str:
    return f"{value:>12,.0f}" if abs(value) >= 1000 else f"{value:>12.3g}"
