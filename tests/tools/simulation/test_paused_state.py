"""The simulator detects the use of a half-applied state through an earlier reference."""

import pytest

from tests.service.support.fakes import Replica, cpu_request, entry_of, node
from tools.simulation.oracles.paused_state import GuardedGate
from tools.simulation.oracles.violation import Violation


def test_earlier_reference_fails_outside_the_gate_but_works_in_a_spawned_task(run):
    async def count(allocations):
        return allocations.table.count()

    async def scenario():
        gate = GuardedGate(budget=100)
        replica = Replica(gate=gate)
        gate.engine = engine = replica.engine
        await replica.open()
        state, allocations = engine.state, engine.state.allocations
        applying = gate.call(
            engine.apply, 3, entry_of(node(cpu=400), cpu_request(count=400, gang=True))
        )
        with pytest.raises(Violation, match=r"State\.live_count"):
            state.live_count()
        with pytest.raises(Violation, match=r"State\.token"):
            state.token = 0
        with pytest.raises(Violation, match=r"AllocationTable\.table"):
            await count(allocations)
        assert engine.now_ms == 1_000_000
        members = await gate.spawn(count, allocations)
        await applying
        assert members == state.live_count() == 400
        await replica.close()

    run(scenario())
