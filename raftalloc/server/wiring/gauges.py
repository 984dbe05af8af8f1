"""Connect the gauges of `telemetry.state_gauges` to a replica's components."""

from typing import TYPE_CHECKING, Final

from raftalloc.raft.membership import voter_ids
from raftalloc.telemetry.bill_metrics import BillCollector
from raftalloc.telemetry.gauge_tables import TableCollector
from raftalloc.telemetry.state_gauges import TABLES, Scrape

if TYPE_CHECKING:
    from raftalloc.server.wiring.components import Components
    from raftalloc.telemetry.metrics import Metrics

VOTER_SILENCE_SECONDS_MAX: Final = 5.0


def register_state_gauges(metrics: Metrics, components: Components, directory: str) -> None:
    """Export the gauges of a replica whose data is in `directory`."""
    consensus = components.consensus

    def sample() -> Scrape:
        state = components.engine.state
        voters = voter_ids(consensus.members)
        # A replica that lost its data still answers, but can no longer vote.
        inactive = consensus.mismatched_members | {
            peer
            for peer, (_, silent_seconds) in consensus.progress().items()
            if silent_seconds > VOTER_SILENCE_SECONDS_MAX
        }
        return Scrape(
            state,
            now_ms=max(components.clock.now_ms(), state.now_ms),
            exhaustion_ms=components.spending.exhaustion_ms,
            refused_ms=components.spending.refused_ms,
            gpu_readings=components.ticker.gpu_readings(),
            directory=directory,
            voters=len(voters),
            voters_active=len(voters - inactive) if consensus.is_leader else None,
            time_offset_ms=components.clock.offset_ms(),
            wall_clock_offset_ms=components.clock.local_offset_ms(),
            store_problems=components.store_problems(),
            needed_disk_bytes=components.space.space.needed_bytes,
            refuses_new_work=components.space.refusal() is not None,
            history_from_ms=components.history.extent.from_ms,
            is_history_shortened=components.history.extent.is_shortened_by_size,
        )

    metrics.register(TableCollector(TABLES, sample, metrics.guard))
    metrics.register(BillCollector(lambda: components.spending.bills))
