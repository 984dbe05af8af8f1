"""Cached integer keys rank agent types as their shares do."""

from raftalloc.core.fairshare.drf import ANY_KIND, dense_ranks
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness


def test_ranks_follow_usage_when_a_share_needs_more_bits():
    requesters = [(name, ANY_KIND) for name in ("a", "b", "new")]
    harness = Harness(node("n", cpu=10, memory=10**15), allocate("a", cpu=1), allocate("b", cpu=1))
    assert dense_ranks(harness.state, requesters) == [1, 1, 0]
    harness.submit(allocate("b", memory=10**14 + 1), allocate("new", memory=10**14))
    assert dense_ranks(harness.state, requesters) == [0, 1, 0]
