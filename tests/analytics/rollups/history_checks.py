"""Sum the allocation history and its CSV, and compare them with the usage that is billed."""

import csv
import io
from collections import Counter
from contextlib import redirect_stdout
from dataclasses import replace

import pytest

from raftalloc.analytics.ledger import USED
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.history import HistoryQuery, read_history
from raftalloc.analytics.rollups.measures import DAY_MS, HOUR_MS
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.cli.commands.events.history_formats import CsvExport
from raftalloc.core.model.quantities import unit_scale
from raftalloc.server.convert.reports import history_to_proto
from tests.analytics.rollups.support import replay_ledger, totals


def read_pages(reader: Reader, query: HistoryQuery) -> list:
    pages = [read_history(reader, query)]
    while before := pages[-1].next_before:
        pages.append(read_history(reader, replace(query, before=before)))
    return [history_to_proto(query, page) for page in pages]


def sum_periods(pages) -> Counter:
    """Return unit-milliseconds by quota, agent and kind."""
    billed = Counter()
    for row in (row for page in pages for row in page.rows):
        for period in row.periods:
            for kind, amount in period.billed_resources.items():
                billed[period.quota, row.agent_id, kind] += amount * period.billed_ms
    return billed


def sum_csv(pages) -> Counter:
    """Return the unit-hours of the exported file by agent and kind."""
    export = CsvExport(io.StringIO())
    export.add(row for page in pages for row in page.rows)
    with redirect_stdout(io.StringIO()) as file:
        export.print(pages[-1])
    hours = Counter()
    for row in csv.DictReader(file.getvalue().splitlines()):
        for column, cell in row.items():
            if column.startswith("unit_hours.") and cell:
                hours[row["agent_id"], column.removeprefix("unit_hours.")] += float(cell)
    return +hours


def assert_history_adds_up(log, from_ms: int, until_ms: int, fold: Fold) -> None:
    """Compare with the rollups exactly, and the CSV with an independent replay of the events."""
    reader = Reader(fold, fold.now_ms + DAY_MS)
    pages = read_pages(reader, HistoryQuery(from_ms=from_ms, to_ms=until_ms, limit=7))
    dimensions = "agent_type", "agent", "kind"
    billed = totals(reader, "allocated", *dimensions, from_ms=from_ms, until_ms=until_ms)
    # A replacement is billed to no one while its original lasts.
    assert sum_periods(pages) == Counter({key: total for key, total in billed.items() if key[0]})
    hours = Counter()
    for line in replay_ledger(log, "agent", from_ms, until_ms).lines():
        if line.account == USED and line.group:
            hours[line.group, line.kind] += line.unit_ms / unit_scale(line.kind) / HOUR_MS
    assert sum_csv(pages) == pytest.approx(+hours, rel=1e-12, abs=1e-10)
