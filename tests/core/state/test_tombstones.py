"""The ring buffer of ended allocations agrees with the tail of a list."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.model.records import EndedRecord
from raftalloc.core.state import tombstones

pytestmark = pytest.mark.slow

KEPT = 5


@given(st.lists(st.lists(st.sampled_from("abc"), max_size=2 * KEPT + 2), max_size=8))
def test_latest_records_are_kept_for_single_and_batch_adds(runs):
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(tombstones, "TOMBSTONES_MAX", KEPT)
        ring, ended = tombstones.Tombstones(), list[EndedRecord]()
        for at_ms, reasons in enumerate(runs):
            ids = range(len(ended) + 1, len(ended) + 1 + len(reasons))
            if len(reasons) == 1:
                ended.append(EndedRecord(ids[0], reasons[0], at_ms, replacement=77))
                ring.add(ended[-1])
            else:
                ended += [EndedRecord(*each, at_ms) for each in zip(ids, reasons, strict=True)]
                ring.add_batch(
                    np.array(ids), np.array(list(map(ring.intern_reason, reasons))), at_ms
                )
            assert ring.columns().records() == ended[-KEPT:]
            assert list(filter(None, map(ring.get, range(len(ended) + 2)))) == ended[-KEPT:]
            replacements = [ring.replacement_of(each.allocation_id) for each in ended[-KEPT:]]
            assert replacements == [each.replacement for each in ended[-KEPT:]]
