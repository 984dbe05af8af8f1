"""The periods of the allocation history add up to the usage that is billed."""

from __future__ import annotations

import csv
import io
from collections import Counter
from contextlib import redirect_stdout
from dataclasses import replace

import pytest

from raftalloc.analytics.ledger import USED
from raftalloc.analytics.rollups import history
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.frames import Frame, pack, unpack
from raftalloc.analytics.rollups.history import HistoryQuery, read_history
from raftalloc.analytics.rollups.measures import DAY_MS, HOUR_MS
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.cli.commands.events.history_formats import CsvExport
from raftalloc.core.access.scope import Scope
from raftalloc.core.model.cluster.operations import STEP
from raftalloc.core.model.commands import Resize
from raftalloc.core.model.events import Granted, LeaderTook, Renewed
from raftalloc.core.model.quantities import unit_scale
from raftalloc.server.convert.reports import history_to_proto
from tests.analytics.random_logs import random_log
from tests.analytics.rollups import test_migrations
from tests.analytics.rollups.support import NO_LIMITS, fold_log, replay_ledger, stretch_log, totals
from tests.analytics.rollups.test_equivalence import periods
from tests.analytics.rollups.test_fold import append, reader_for, tenants
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness
from tests.marks import campaign, slow_after_first
from tools.support.memory_chunks import MemoryChunks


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
    assert sum_periods(pages) == billed
    hours = Counter()
    for line in replay_ledger(log, "agent", from_ms, until_ms).lines():
        if line.account == USED:
            hours[line.group, line.kind] += line.unit_ms / unit_scale(line.kind) / HOUR_MS
    assert sum_csv(pages) == pytest.approx(+hours, rel=1e-12, abs=1e-10)


@pytest.mark.parametrize("seed", slow_after_first(range(campaign(short=2, long=30))))
def test_history_of_a_random_log_adds_up(seed: int):
    log = stretch_log(random_log(seed, 80)[0], (0, 3 * HOUR_MS)[seed % 2])
    fold = fold_log(log, restart_every=(0, 17, 41)[seed % 3])
    for from_ms, until_ms in periods(log):
        assert_history_adds_up(log, from_ms, until_ms, fold)


@pytest.mark.parametrize("scenario", test_migrations.SCENARIOS)
def test_history_of_a_migration_adds_up(scenario: str):
    log = test_migrations.run(scenario)
    assert_history_adds_up(log, 1, test_migrations.UNTIL_MS, fold_log(log))


@pytest.mark.parametrize("skipped", ["", STEP], ids=["outage", "clock step"])
def test_history_leaves_out_time_that_is_not_billed(skipped: str):
    cluster = Harness(node("n", cpu=1), replicas=None)
    allocation_id = cluster.submit(allocate(cpu=1, duration_ms=100)).subject
    cluster.now_ms += 500
    renewed = Renewed(allocation_id, 0, cluster.now_ms + 9000)
    append(cluster, LeaderTook("r1", 450, skipped), renewed)
    assert_history_adds_up(cluster.history, 1, cluster.now_ms + 300, fold_log(cluster.history))


@pytest.mark.parametrize("quota", ["red", "blue"])
def test_history_of_a_tenant_adds_up_after_a_quota_changed_hands(quota: str):
    reader = reader_for(tenants(), Scope((quota,)))
    billed = totals(reader, "allocated", "agent_type", "agent", "kind")
    assert billed
    assert sum_periods(read_pages(reader, HistoryQuery())) == billed


def resized_cluster() -> Harness:
    """Return a cluster with three allocations, each of which had the sizes 1, 2 and 3."""
    cluster = Harness(node("n", cpu=9), replicas=None)
    for _ in range(3):
        cluster.submit(allocate(cpu=1))
    for size in (2, 3):
        cluster.advance(1000)
        for grant in cluster.events(Granted):
            cluster.submit(Resize(grant.allocation_id, grant.token, "a", (("cpu", size),)))
    return cluster


def test_page_with_many_periods_ends_early_and_loses_none(monkeypatch):
    monkeypatch.setattr(history, "PAGE_PERIODS_MAX", 3)
    pages = read_pages(reader_for(resized_cluster()), HistoryQuery())
    assert [[len(row.periods) for row in page.rows] for page in pages] == [[3, 3], [3]]


def test_sizes_before_a_checkpoint_of_an_earlier_release_are_unknown():
    fold = fold_log(resized_cluster().history)
    saved = unpack(fold.save())
    allocations = Frame.unpack(saved["allocations"])
    for name in ("since_ms", "priority", "principal", "devices"):
        del allocations.columns[name]
    upgraded = Fold(MemoryChunks(), NO_LIMITS, pack(saved | {"allocations": allocations.pack()}))
    (page,) = read_pages(Reader(upgraded, fold.now_ms + 5), HistoryQuery())
    before, after = page.rows[0].periods
    assert not before.known
    assert after.resources == {"cpu": 3}
    assert after.billed_ms == 5
