"""The leader's commit rule."""

import pytest

from tools.simulation.schedules.replica import B, C, D, E, ScriptedReplica

pytestmark = pytest.mark.usefixtures("scripted_clock")


@pytest.mark.parametrize(
    ("matches", "commit"),
    [
        ((5, 5, 0, 0), 5),
        ((5, 4, 3, 3), 1),  # a majority has entry 4, but that is of term 2
        ((5, 0, 0, 0), 1),
        ((6, 6, 6, 6), 6),
    ],
)
def test_commit_requires_a_majority_and_an_entry_of_the_current_term(
    matches: tuple[int, ...], commit: int
):
    leader = ScriptedReplica.leader([0, 1, 2, 2, 3, 3], others=(B, C, D, E))
    for follower, match in zip((B, C, D, E), matches, strict=True):
        leader.receive_response(follower, 3, match + 1, success=True)
    leader.tick()
    assert leader.raft.commit_index == commit
