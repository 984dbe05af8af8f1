"""Which queue buckets fit which nodes."""

import numpy as np
import pytest

from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.state.queue.fitting import mark_fitting


@pytest.mark.parametrize("implementation", ["run", "fallback"])
def test_bucket_fits_if_every_kind_that_it_needs_is_free(implementation):
    KERNEL.load()
    needs = np.asfortranarray([[4, 9, 0], [1, 9, 1], [2, 9, 3]])
    free = np.asfortranarray([[4, 0, -1], [9, 0, 9], [3, 0, 3], [1, 0, 9]])
    slots, rows, kinds = np.array([2, 0]), np.array([0, 2, 3]), np.array([0, 2])
    fits, useful = np.zeros((3, 2), np.bool_), np.zeros(3, np.bool_)
    getattr(mark_fitting, implementation)(slots, rows, kinds, needs, free, fits, useful)
    assert fits.tolist() == [[False, True], [True, False], [False, False]]
    assert useful.tolist() == [True, True, False]
