"""Keep the ranking resources of the queue buckets current, at a cost that follows what has changed.

A change only marks what it affects, through the `on_` methods. `current` does the work when a rank is next needed.
While any plan exists, it also runs after each event, because a new order can let a request pass a plan.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import compress
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare.ranking_resources import RankingResource, RankingResources
from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.order.ranking_resources.contest import Contest, KnownResources
from raftalloc.core.scheduler.order.ranking_resources.profiles import (
    DemandProfile,
    DemandProfiles,
    select_tight,
)
from raftalloc.core.scheduler.order.ranking_resources.supplies import Nodes, Supply
from raftalloc.core.state.root import State

_UNUSED_MAX: Final = 512
"""The profiles, agent types and ranking resources that may outlive their requests before the index is rebuilt."""
_OUTDATED: Final = -1


def applies(state: State) -> bool:
    """Return whether the queue order uses ranking resources. Past usage is not known by supplier."""
    queue = state.queue
    has_history = queue.settings.past_weight or queue.uses_fair_tree()
    return state.rules.shortage_shares and queue.uses_shares() and not has_history


def may_exist(state: State, new: Queued | None = None) -> bool:
    """Return whether any pending request, or a new one, may have a ranking resource. That takes a rival."""
    if not applies(state):
        return False
    index = cached(state)
    if index and index.contest.counted:
        return True
    buckets = state.queue.buckets
    is_new_team = new is not None and not buckets.has_agent_type(new.agent_type)
    return buckets.agent_type_count() + is_new_team > 1


def cached(state: State) -> RankingResourceIndex | None:
    """Return the index as it is, in order to report a change to it."""
    index = state.caches.ranking_resources
    return index if isinstance(index, RankingResourceIndex) else None


def current(state: State) -> RankingResourceIndex:
    """Return the index, brought up to date. Requires `applies`."""
    index = cached(state)
    if index and index.is_current(state):
        return index
    # A query can be abandoned at any step, and must leave no partly updated index behind.
    state.caches.ranking_resources = None
    if index is None or not index.revalidate(state):
        index = RankingResourceIndex(state)
        state.caches.shares.clear()
        state.caches.shares.has_contest_changed = True
    index.refresh(state)
    state.caches.ranking_resources = index
    return index


def follow(state: State) -> None:
    """Bring the index up to date, unless no rank depends on it or did before the last change."""
    index = cached(state)
    if index and index.is_current(state):
        return
    if may_exist(state) or (not index and applies(state)):
        current(state)


def awaited_by(state: State, request_id: int) -> list[RankingResource]:
    """Return the ranking resources that a pending request waits for, whether or not a rival does."""
    pending = state.queue.requests.get(request_id)
    return list(current(state).tight_of_slot(pending.slot)) if pending and applies(state) else []


class RankingResourceIndex:
    """The profile of each bucket, and the ranking resources of each profile.

    Attributes:
        live: The profiles that some bucket has.
        needed: Their supplies.
        tight: The number of those profiles for which each possible ranking resource is tight.
        times_max: A bound on how often any of them fits without regard to nodes. Nodes that have more
            room than that decide nothing, and are not recounted.
        options: The distinct results of `Contest.resources_of`. The first is empty.
    """

    def __init__(self, state: State) -> None:
        self.profiles = DemandProfiles(state)
        self.live: dict[DemandProfile, None] = {}
        self.contest = Contest(state, (), (), {})
        self.options: list[RankingResources] = [()]
        self._option_numbers: dict[RankingResources, int] = {(): 0}
        # Valid for the present settings. A tally follows every charge, or is None until recounted.
        self._known: KnownResources = {}
        self._buckets = state.queue.buckets
        self._buckets.changed.update(dict.fromkeys(self._buckets.status.nonzero()[0].tolist()))
        self._members: dict[int, tuple[DemandProfile, str]] = {}  # With the agent type, by slot.
        self._profile_of_slot: Column = np.zeros(0, np.int64)
        self._option_of_profile: Column = np.zeros(1, np.int64)
        self.needed: dict[Supply, None] = {}
        self.tight: Counter[Supply] = Counter()
        self._is_tight: Mask = np.zeros((0, 0), np.bool_)  # The last result of `select_tight`.
        self._is_live: Mask = np.zeros(1, np.bool_)
        self.times_max = 0
        # If this equals the fleet matrix's version and no bucket has changed, every result is current.
        # A change that the matrix does not count, such as a quota's usage, must set it to `_OUTDATED`.
        self._matrix_version = _OUTDATED
        # Unless this is set, `contest` reflects `tight`, the agent types that need each supply and the
        # settings. It is set only during `current`, and `refresh` clears it by rebuilding `contest`.
        self._is_contest_stale = False
        # Unless this is set, each supply has the suppliers and limits of the present settings. While it
        # is set, `_matrix_version` is `_OUTDATED`, so `revalidate` runs before any result is read.
        self._are_settings_stale = False

    # Changes

    def on_settings_changed(self) -> None:
        """Note a change to the fleet, the pools or the quotas."""
        self._are_settings_stale = True
        self._known.clear()
        self._matrix_version = _OUTDATED

    def on_quotas_charged(self, rows: Iterable[int]) -> None:
        if self.profiles.mark_quotas(rows):
            self._matrix_version = _OUTDATED

    def on_suppliers_charged(self, state: State, rows: Iterable[int], change_count: int) -> None:
        """Follow the latest changes to the matrix. The index stays current if they touch only ample nodes."""
        version = state.fleet.matrix.version
        was_current = self._matrix_version + change_count == version
        if self.profiles.mark_rows(state, rows, change_count) and was_current:
            for supply in self.profiles.stale:
                if supply.teams and not self._is_ample(supply):
                    return
            self._matrix_version = version

    def _is_ample(self, supply: Supply) -> bool:
        return type(supply) is Nodes and supply.is_ample(self.times_max)

    def on_charged(self, state: State, allocation_row: int, sign: int) -> None:
        for resource in self._known.values():
            resource.charge(state, allocation_row, sign)

    def on_batch_applied(self, state: State) -> None:
        """Drop the tallies of the suppliers that the kernel has charged."""
        matrix = state.fleet.matrix
        self.profiles.mark_quotas(self.profiles.headrooms)
        for resource in self._known.values():
            places = resource.units.places
            if places is not None and places[matrix.row_versions == matrix.version].any():
                resource.tally = None

    # Results

    def option_numbers(self, slots: Column) -> Column:
        """Return the position in `options` of each bucket's ranking resources."""
        return self._option_of_profile[self._profile_of_slot[slots]]

    def of_slot(self, slot: int, joined: RankingResources = ()) -> RankingResources:
        """Return a bucket's ranking resources. `joined` is the result of `joined_by` for a new request."""
        if slot not in self._members:
            return ()
        profile, _ = self._members[slot]
        if joined:
            return self.contest.resources_of(profile, profile.tight, joined)
        return self.options[self._option_of_profile.item(profile.number)]

    def joined_by(self, state: State, new: Queued) -> RankingResources:
        """Return the ranking resources that count only beside a new request, since it is the first rival."""
        sole_teams = self.contest.sole_teams
        if not (sole_teams and (profile := self._profile_of_new(state, new))):
            return ()
        needed = self.contest.overlapping(profile.wanted)
        own = new.agent_type
        return tuple(each for each in needed if sole_teams.get(each, own) != own)

    def of_new(self, state: State, new: Queued) -> RankingResources:
        """Return the ranking resources of a request that is not pending."""
        if not (self.tight and (profile := self._profile_of_new(state, new))):
            return ()
        tight = self.profiles.tight_supplies(state, profile)
        return self.contest.resources_of(profile, tight, self.joined_by(state, new))

    def _profile_of_new(self, state: State, new: Queued) -> DemandProfile | None:
        size = self.profiles.size()
        profile = self.profiles.find(state, new)
        if self.profiles.size() > size:
            self._matrix_version = _OUTDATED  # Rejected requests must not grow the index for ever.
        return profile

    def tight_of_slot(self, slot: int) -> Iterable[RankingResource]:
        profile, _ = self._members.get(slot, (None, ""))
        return self.contest.overlapping(profile.tight + profile.fallbacks) if profile else ()

    # Updating

    def is_current(self, state: State) -> bool:
        buckets = state.queue.buckets
        is_same_queue = buckets is self._buckets and not buckets.changed
        return is_same_queue and state.fleet.matrix.version == self._matrix_version

    def revalidate(self, state: State) -> bool:
        """Follow any new settings. Return False if the index must be rebuilt instead."""
        if self._buckets is not state.queue.buckets:
            return False
        size = self.profiles.size() + len(self._known) + len(self.options)
        if size > _UNUSED_MAX + 8 * len(self._buckets.by_key):
            return False
        if self._are_settings_stale:
            self._are_settings_stale = False
            self._is_contest_stale = True
            return self.profiles.follow_settings(state)
        return True

    def refresh(self, state: State) -> None:
        """Follow the queue and the usage. Set `has_contest_changed` if a waiting request's rank may differ."""
        self._matrix_version = state.fleet.matrix.version
        added = self._follow_buckets(state) if self._buckets.changed else []
        changed = self._follow_usage(state, added) if self.live else []
        if self._is_contest_stale:
            self._is_contest_stale = False
            before = self.contest.counted
            self.contest = Contest(state, self.tight, self.needed, self._known)
            if self.contest.counted != before:
                state.caches.shares.has_contest_changed = True
                changed = list(self.live)
        for profile in changed:
            work.spend(10)
            if self._choose_option(profile) and profile not in added:
                state.caches.shares.has_contest_changed = True

    def _follow_buckets(self, state: State) -> list[DemandProfile]:
        """Follow the buckets that have opened or closed. Return the profiles that have become live."""
        buckets = self._buckets
        self._profile_of_slot = _extended(self._profile_of_slot, len(buckets.status))
        added = []
        for slot in work.counted(buckets.changed, 15):
            if member := self._members.pop(slot, None):
                self._count_bucket(*member, -1)
            head = state.queue.requests.get(buckets.head.item(slot))
            profile = self.profiles.find(state, head.queued) if head else None
            self._profile_of_slot[slot] = profile.number if profile else 0
            if head and profile:
                if not profile.bucket_count:
                    added.append(profile)
                self._members[slot] = profile, head.queued.agent_type
                self._count_bucket(*self._members[slot], +1)
        buckets.changed.clear()
        return added

    def _count_bucket(self, profile: DemandProfile, agent_type: str, change: int) -> None:
        profile.bucket_count += change
        self._fit_arrays()
        self._is_live[profile.number] = profile.bucket_count > 0
        if profile.bucket_count:
            self.live[profile] = None
        else:
            del self.live[profile]
            self._set_tight(profile, ())
        for supply in profile.all_supplies:
            # Beyond two, the number of teams does not matter.
            if _count(supply.teams, agent_type, change) and len(supply.teams) <= 2:
                self._is_contest_stale |= supply.may_rank
                if supply.teams:
                    self.needed[supply] = None
                else:
                    del self.needed[supply]

    def _fit_arrays(self) -> None:
        count = self.profiles.parts.shape[1]
        self._is_live = _extended(self._is_live, count)
        self._option_of_profile = _extended(self._option_of_profile, count)

    def _follow_usage(self, state: State, added: list[DemandProfile]) -> list[DemandProfile]:
        """Update the tight supplies. Return the live profiles for which they may have changed."""
        profiles = self.profiles
        profiles.mark_suppliers(state)
        stale = [supply for supply in profiles.stale if supply.teams]
        others = [supply for supply in stale if type(supply) is not Nodes]
        if added or others:
            self._fit_arrays()
            profiles.recount(state, others)
            fewest = np.minimum.reduce(profiles.times[profiles.parts[1:]])
            self.times_max = int(np.maximum.reduce(fewest * self._is_live))
        nodes = [each for each in stale if type(each) is Nodes and not self._is_ample(each)]
        if not (added or others or nodes):
            return []
        profiles.recount(state, nodes)
        work.spend(20 + profiles.parts.size // 100)
        is_tight = select_tight(profiles.times[profiles.parts])
        changed = self._differing(is_tight, added)
        for profile in work.counted(changed, 5):
            selected = is_tight[:, profile.number].tolist()
            self._set_tight(profile, tuple(compress(profile.supplies, selected)))
        self._is_tight = is_tight
        return changed

    def _differing(self, is_tight: Mask, added: list[DemandProfile]) -> list[DemandProfile]:
        """Return `added`, and the other live profiles whose column differs from the last result."""
        lines, count = self._is_tight.shape
        if lines != len(is_tight):
            return list(self.live)
        (numbers,) = np.logical_or.reduce(is_tight[:, :count] != self._is_tight).nonzero()
        differing = map(self.profiles.by_number.__getitem__, numbers.tolist())
        return [each for each in dict.fromkeys([*added, *differing]) if each.bucket_count]

    def _set_tight(self, profile: DemandProfile, tight: tuple[Supply, ...]) -> None:
        for supplies, change in (tight, +1), (profile.tight, -1):
            for supply in supplies:
                if supply.may_rank:
                    self._is_contest_stale |= _count(self.tight, supply, change)
        profile.tight = tight

    def _choose_option(self, profile: DemandProfile) -> bool:
        """Record a profile's ranking resources, and return whether they have changed."""
        resources = self.contest.resources_of(profile, profile.tight)
        if resources not in self._option_numbers:
            self._option_numbers[resources] = len(self.options)
            self.options.append(resources)
        before = self._option_of_profile.item(profile.number)
        self._option_of_profile[profile.number] = self._option_numbers[resources]
        return self._option_numbers[resources] != before


def _count[Key](counts: Counter[Key], key: Key, change: int) -> bool:
    """Change a count, and return whether its key has appeared or disappeared."""
    counts[key] += change
    if counts[key]:
        return counts[key] == change
    del counts[key]
    return True


def _extended[Array: (Column, Mask)](array: Array, length: int) -> Array:
    if len(array) >= length:
        return array
    return np.append(array, np.zeros(length - len(array), array.dtype))
