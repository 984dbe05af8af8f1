"""The periods of resized allocations, across pages and upgrades."""

from raftalloc.analytics.rollups import history
from raftalloc.analytics.rollups.fold import Fold
from raftalloc.analytics.rollups.frames import Frame, pack, unpack
from raftalloc.analytics.rollups.history import HistoryQuery
from raftalloc.analytics.rollups.reader import Reader
from raftalloc.core.model.commands import Resize
from raftalloc.core.model.events import Granted
from tests.analytics.rollups.history_checks import read_pages
from tests.analytics.rollups.support import NO_LIMITS, fold_log
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness
from tools.support.memory_chunks import MemoryChunks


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
    fold = fold_log(resized_cluster().history)
    pages = read_pages(Reader(fold, fold.now_ms), HistoryQuery())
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
