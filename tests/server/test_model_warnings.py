"""A change that leaves a quota no model is recognized, and no other."""

import pytest

from raftalloc.server.model_warnings import may_share_a_model


@pytest.mark.parametrize(
    ("lists", "is_shared"),
    [
        ("gpt-5* claude-*", False),
        ("gpt-5* gpt-4o", False),
        ("*-mini *-nano", False),
        ("a*,b* b*,c* a*,c*", False),
        ("gpt-5* gpt-*", True),
        ("gpt-5* *-mini", True),
        ("gpt-5* gpt-5-mini,claude-*", True),
        ("gpt-[45]o gpt-?o", True),
        ("opus[1m] opus[1m]", True),
    ],
)
def test_lists_share_a_model_unless_no_name_is_on_all(lists, is_shared):
    assert may_share_a_model([each.split(",") for each in lists.split()]) == is_shared
