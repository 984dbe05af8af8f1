"""The peer systems run batches correctly, and the audit detects inconsistent records."""

import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tools.bench.peers import BATCHES, PEERS
from tools.bench.peers.accounts import Accounts, compare
from tools.bench.peers.peer import PeerFailed
from tools.bench.support.children import Child
from tools.bench.support.job import nodes

if TYPE_CHECKING:
    from tests.conftest import Run

CALLERS = 4
SIZE = 100


@pytest.mark.cluster
@pytest.mark.parametrize("name", BATCHES)
@pytest.mark.heavy
def test_peer_batches_pass_the_audit(run: Run, name: str, tmp_path: Path) -> None:
    async def scenario(directory: Path) -> None:
        async with PEERS[name].started(directory) as running:
            options = {"peer": name, "ports": running.ports, "callers": CALLERS, "batch": SIZE}
            caller = await Child.start("tools.bench.peers", tmp_path / "caller.log", **options)
            try:
                result = await caller.call("load", seconds=0.2)
                assert result["grants"] % SIZE == 0
                await caller.call("audit")
            finally:
                await caller.stop()

    missing = PEERS[name].missing()
    if missing:
        assert os.environ.get("CI") != "true", f"{missing}; .ci/run should install it"
        pytest.skip(missing)
    # PostgreSQL's user cannot enter pytest's temporary directories.
    with tempfile.TemporaryDirectory() as directory:
        run(scenario(Path(directory)))


def accounts(**changed: Any) -> Accounts:
    """Build the records of one allocation by agent 0 on node 0."""
    free = dict(enumerate(nodes()))
    free[0] = free[0][0] - 500, free[0][1] - 1_024
    return Accounts(
        **{"free": free, "used": {0: (500, 1_024)}, "held": [(0, 0, 500, 1_024)], **changed}
    )


def test_inconsistent_records_are_detected() -> None:
    compare(accounts(), 1)
    for wrong, message in (
        (accounts(held=[]), "0 allocations are recorded, not 1"),
        (accounts(free=dict(enumerate(nodes()))), "node 0 has"),
        (accounts(used={}), "agent 0 holds"),
        (accounts(used={0: (500, 1_024), 1: (1, 0)}), "agent 1 holds"),
    ):
        with pytest.raises(PeerFailed, match=message):
            compare(wrong, 1)
