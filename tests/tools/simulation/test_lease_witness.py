"""The lease witness reaches the leader whatever its luck, so a lost lease is the cluster's fault."""

from unittest.mock import AsyncMock, Mock

import pytest

from raftalloc.core.model.commands import RenewWait
from raftalloc.errors import NotLeader
from tools.simulation.clients.allocations import Caller
from tools.simulation.clients.leases import NAME, LeaseWitness
from tools.simulation.rng import RandomSource


@pytest.mark.parametrize(("known_leader", "expected"), [("r1", ["r1"]), ("r2", ["r2", "r1"])])
def test_renewal_reaches_the_leader_if_every_draw_is_a_follower(
    run, monkeypatch, known_leader, expected
):
    """Seed 9700023 of 0.7.0 drew 11 followers in a row, while each replica ran once a second."""

    async def attempt(caller, _envelope):
        targets.append(caller._target)
        assert len(targets) <= 11, "the lease has expired"
        if caller._target != "r1":
            raise NotLeader("r1")
        return Mock(outcomes=[Mock()])

    targets, ids = [], ["r0", "r1", "r2"]
    processes = {name: Mock(raft=Mock(is_leader=name == known_leader)) for name in ids}
    world = Mock(seed=0, ids=ids, processes=processes, sleep=AsyncMock())
    monkeypatch.setattr(RandomSource, "choice", lambda _rng, _ids: "r0")
    monkeypatch.setattr(Caller, "_attempt", attempt)
    run(LeaseWitness(world)._submit(RenewWait(1, NAME)))
    assert targets == expected
