"""The check that decides whether running replicas can be upgraded one at a time."""

import pytest

from raftalloc.api.v1.admin_pb2 import StatusResponse
from raftalloc.cli.replicas.old_releases import describe_old_releases
from raftalloc.core.model.rules import PREVIOUS_RELEASE, PREVIOUS_RULES
from tools.support.releases import RULES_VERSIONS


@pytest.mark.parametrize(
    ("in_effect", "is_refused"), [(PREVIOUS_RULES, False), (PREVIOUS_RULES - 1, True)]
)
def test_held_previous_release_is_judged_by_the_rules_in_effect(in_effect, is_refused):
    status = StatusResponse(
        replica_id="n1", rules_supported=PREVIOUS_RULES - 1, rules_version=in_effect
    )
    assert bool(describe_old_releases({"n1": status})) == is_refused


def test_the_release_in_the_remedy_has_the_needed_rules():
    assert RULES_VERSIONS[PREVIOUS_RELEASE] == PREVIOUS_RULES
