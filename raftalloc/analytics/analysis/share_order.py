"""Check whether fair share would have ordered the queue differently in a smaller fleet.

A share is a fraction of the fleet's total, so removing unused nodes can put another team first. That
matters even across pools, because a request gets its planned start when another overtakes it.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, product
from typing import Final

import numpy as np

from raftalloc.analytics.analysis.packing import Grant
from raftalloc.analytics.rollups.capacity.tracker import CapacityTracker
from raftalloc.analytics.rollups.frames import Array
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.state.quotas.tree import DEFAULT

COMPARISONS_MAX: Final = 50_000
_END, _QUEUE, _START = range(3)

Path = tuple[str, ...]


class ShareOrder:
    """The usage of each two quotas that were ranked while one had a pending request.

    `unserved` has the quotas with waits that led to no grant. They count as waiting throughout.
    """

    def __init__(
        self, tracker: CapacityTracker, grants: Sequence[Grant], unserved: Iterable[Path]
    ) -> None:
        self._tracker = tracker
        inventory = tracker.inventory
        kinds = len(inventory.kinds)
        self._capacity = (
            inventory.fleet.matrix.capacity[:, :kinds] * ~inventory.is_template[:, None]
        )
        pairs = list(islice(self._find_pairs(grants, Counter(unserved)), COMPARISONS_MAX))
        self._usage: Array = np.array(pairs).reshape(len(pairs), 2, kinds)
        self._order = self._rank(self._capacity)

    def is_changed(self, removed: Sequence[int]) -> bool:
        return bool((self._rank(np.delete(self._capacity, removed, axis=0)) != self._order).any())

    def _rank(self, capacity: Array) -> Array:
        first, second = (self._usage / np.maximum(capacity.sum(axis=0), 1)).max(axis=2, initial=0).T
        return np.where(np.isclose(first, second, rtol=1e-12, atol=0), 0, np.sign(first - second))

    def _find_pairs(self, grants: Sequence[Grant], waiting: Counter[Path]) -> Iterator[list[Array]]:
        """Yield the weighted usage of each two quotas, whenever they were ranked."""
        kinds = self._tracker.inventory.kinds
        quotas = self._tracker.limits.quotas
        usage: dict[str, Array] = defaultdict(lambda: np.zeros(len(kinds)))
        steps = [(each.granted_ms, _START, each) for each in grants]
        steps += [(max(each.ended_ms, each.granted_ms + 1), _END, each) for each in grants]
        steps += [
            (each.granted_ms - each.waited_ms, _QUEUE, each) for each in grants if each.waited_ms
        ]
        for _, step, grant in sorted(steps):
            ranked = {*waiting} if step == _END else {*waiting, grant.path}
            for paths in product(sorted(ranked), waiting):
                if names := _find_rivals(*paths):
                    yield [
                        usage[name] / max(1, quotas[name].weight if name in quotas else WEIGHT_ONE)
                        for name in names
                    ]
            if step == _QUEUE:
                waiting[grant.path] += 1
                continue
            if step == _START and grant.waited_ms:
                waiting -= Counter([grant.path])
            for name, (kind, amount) in product(grant.path, grant.demand):
                if kind in kinds:
                    usage[name][kinds[kind]] += amount if step == _START else -amount


def _find_rivals(*paths: Path) -> Path:
    """Return the quotas at which two paths part. The children of `default` are at the top level."""
    levels = zip(*([name for name in path if name != DEFAULT] for path in paths), strict=False)
    return next((names for names in levels if names[0] != names[1]), ())
