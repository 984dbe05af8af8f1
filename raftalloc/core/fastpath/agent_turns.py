"""Apply a run to the turns of waiting agents, as `evolve.agent_turns.charge` would."""

from collections.abc import Callable

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.evolve.agent_turns import update_turn
from raftalloc.core.fairshare.agents import add_amounts
from raftalloc.core.fairshare.related import select_related
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.model.quantities import KINDS_MAX
from raftalloc.core.state.queue.agent_turns import ANY_WORK, WaitingAgent
from raftalloc.core.state.root import State


class WaitingHolders:
    """The waiting agents behind some grants and releases. Create it before the kernel runs.

    Attributes:
        agents: Those agents by number.
        of_grants: Each grant's agent number, or 0 if its agent does not wait. Likewise `of_releases`.
    """

    def __init__(self, state: State, released_rows: Column, run: Run | None = None) -> None:
        """`released_rows` has -1 for an unknown allocation. `run` supplies the grants."""
        self._state = state
        self._run = run
        self.agents: dict[int, WaitingAgent] = {}
        self.of_grants = self._number_grants(run) if run else np.zeros(0, np.int64)
        columns = state.allocations.table.columns
        self.of_releases = np.zeros(len(released_rows), np.int64)
        rows = released_rows[released_rows >= 0]
        text = state.strings.text
        self.of_releases[released_rows >= 0] = self._number(
            columns["agent_type"][rows].astype(np.int64), text, lambda: columns["agent"][rows], text
        )
        self.of_releases = self._only_related(self.of_releases, released_rows)
        self._releases = np.flatnonzero(self.of_releases)
        rows = released_rows[self._releases]
        width = int(columns["kind_count"][rows].max(initial=0))
        self._kinds = columns["kinds"][rows, :width]
        self._amounts = columns["amounts"][rows, :width]

    @classmethod
    def of_run(cls, state: State, run: Run) -> WaitingHolders:
        return cls(state, state.allocations.find_rows(run.inputs.allocation_ids), run)

    def _number_grants(self, run: Run) -> Column:
        names: list[str] = []

        def intern(name: str) -> int:
            names.append(name)
            return len(names) - 1

        return self._number(
            run.inputs.quotas,
            self._state.quotas.names.__getitem__,
            lambda: run.batch.allocate.map_strings("agent_id", intern, run.grant_slice),
            names.__getitem__,
        )

    def _number(
        self,
        types: Column,
        type_name: Callable[[int], str],
        get_ids: Callable[[], Column],
        id_name: Callable[[int], str],
    ) -> Column:
        """Look up agents by their coded names. Only the IDs of agent types that wait are read."""
        queue = self._state.queue
        numbers = np.zeros(len(types), np.int64)
        if not len(types):
            return numbers
        codes, indexes = distinct(types)
        waits = [queue.buckets.has_agent_type(type_name(code)) for code in work.counted(codes, 3)]
        if not any(waits):
            return numbers
        selected = np.array(waits)[indexes]
        keys, indexes = distinct(types[selected] << 32 | get_ids()[selected])
        names = ((type_name(key >> 32), id_name(key & 0xFFFFFFFF)) for key in keys)
        found = list(map(queue.turns.waiting.get, work.counted(names, 1)))
        self.agents.update((agent.number, agent) for agent in found if agent)
        numbers[selected] = np.array([agent.number if agent else 0 for agent in found])[indexes]
        return numbers

    def _only_related(self, numbers: Column, rows: Column) -> Column:
        """Replace the agent numbers of the allocations that do not count for a turn by 0."""
        numbers = numbers.copy()
        for agent in work.counted(self.agents.values(), 1):
            if ANY_WORK not in agent.wants:
                (own,) = (numbers == agent.number).nonzero()
                numbers[own] *= select_related(self._state, agent, rows[own])
        return numbers

    def moves_head(self, numbers: Column) -> Mask:
        """Select the agent numbers whose turn decides the head of a bucket."""
        buckets = self._state.queue.buckets
        sharing = [
            number
            for number, agent in work.counted(self.agents.items(), 2)
            if any(buckets.at(slot).is_shared for slot in agent.slots)
        ]
        return np.isin(numbers, sharing)

    def apply(self, grants: int, releases: int) -> None:
        """Charge the agents for the leading grants and releases that the kernel applied."""
        if not self.agents:
            return
        is_done = self._releases < releases
        keys = (self.of_releases[self._releases, None] * KINDS_MAX + self._kinds)[is_done].ravel()
        changes = -self._amounts[is_done].ravel()
        if self._run and grants:
            inputs = self._run.inputs
            numbers = self._only_related(self.of_grants[:grants], self._run.outputs.rows)
            parts = inputs.starts.item(grants)
            owners = numbers.repeat(np.diff(inputs.starts[: grants + 1]))
            keys = np.append(keys, owners * KINDS_MAX + inputs.kinds[:parts])
            changes = np.append(changes, inputs.amounts[:parts])
            tokens = self._run.outputs.tokens[~self._run.is_release][:grants]
            served, latest = np.unique(numbers[::-1], return_index=True)
            for number, token in zip(served.tolist(), tokens[::-1][latest].tolist(), strict=True):
                if number:
                    self.agents[number].served = token
        distinct_keys, indexes = np.unique(keys, return_inverse=True)
        sums = np.zeros(len(distinct_keys), np.int64)
        np.add.at(sums, indexes, changes)
        for key, change in zip(distinct_keys.tolist(), sums.tolist(), strict=True):
            if agent := self.agents.get(key // KINDS_MAX):
                add_amounts(agent, [(key % KINDS_MAX, change)])
        for agent in work.counted(self.agents.values(), 5):
            update_turn(self._state, agent)


def count_before_new_head(state: State, run: Run) -> int:
    """Count the commands before the first that may give a bucket's turn to another agent."""
    holders = WaitingHolders.of_run(state, run)
    if not holders.agents:
        return len(run.is_release)
    stops = np.zeros(len(run.is_release), np.bool_)
    stops[~run.is_release] = holders.moves_head(holders.of_grants)
    # The holder of an allocation that this run grants is not known yet.
    is_unknown = run.inputs.allocation_ids >= state.next_id
    stops[run.is_release] = holders.moves_head(holders.of_releases) | is_unknown
    return int(np.flatnonzero(stops).min(initial=len(stops)))
