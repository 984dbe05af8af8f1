"""Who may ask for what only some may."""

from __future__ import annotations

import pytest

from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.errors import Forbidden
from raftalloc.server.auth import Roles

PLAIN = AllocateRequest(agent_id="a")
SPARED = AllocateRequest(agent_id="a", non_preemptible=True)


def test_who_is_not_named_may_not_ask_to_be_spared():
    roles = Roles("local, alice")
    roles.check((PLAIN, SPARED), "alice")
    roles.check((PLAIN, PLAIN), "bob")
    with pytest.raises(Forbidden, match=r"^requests\[1\]\.non_preemptible: principal bob .*roles"):
        roles.check((PLAIN, SPARED), "bob", batch=True)
    with pytest.raises(Forbidden, match=r"^non_preemptible: "):
        roles.check((SPARED,), "bob")


def test_a_star_is_everybody_and_an_empty_list_is_nobody():
    Roles("*").check((SPARED,), "bob")
    for principal in ("local", "bob"):
        with pytest.raises(Forbidden):
            Roles("").check((SPARED,), principal)
