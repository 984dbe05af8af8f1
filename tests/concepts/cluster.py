"""A cluster with the newest rules and default settings, for the concept pages' examples."""

from raftalloc.core.model.events import Ended, Granted
from raftalloc.core.model.records import REJECTED
from tests.scenarios.steps import Operator

MINUTE_S, HOUR_S = 60, 3600


class Cluster(Operator):
    """Runs `raftalloc what-if` steps. Times are seconds since the first step."""

    def run(self, steps):
        """Run one step per line, none of which may be rejected."""
        for step in steps.strip().splitlines():
            outcome = self.attempt(step)
            assert outcome is None or outcome.status != REJECTED, (step, outcome)

    def attempt(self, step):
        """Run a step that may be rejected, and return its outcome."""
        return super().run(step)

    def starts(self, agent):
        return self.times(Granted, agent_id=agent)

    def ends(self, agent, reason):
        return self.times(Ended, agent_id=agent, reason=reason)

    def held_by(self, agent):
        """Return the IDs of an agent's live allocations."""
        return [grant.allocation_id for grant in self.live_grants() if grant.agent_id == agent]
