"""A batch decodes an optional string, also from the blocks that omit it."""

from raftalloc.analytics.rollups.batch import EventBatch
from raftalloc.analytics.rollups.frames import Names
from raftalloc.core.model.events import LeaderTook


def test_omitted_string_is_empty():
    batch = EventBatch(LeaderTook)
    # Each table has the count, and then `replica_id`, `gap_ms` and, if it is set, `skipped`.
    batch.add(1, 0, [1, 0, 5], ["n1"])
    batch.add(2, 0, [1, 0, 5, 1], ["n1", "digest"])
    names = Names()
    assert batch.decoder(names).strings("skipped").tolist() == [names[""], names["digest"]]
