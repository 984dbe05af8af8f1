"""Keep a Job suspended while a ResourceQuota of its namespace would refuse its pods.

Such a Job could not start, and its deadline would run. The check follows the grant, so that a Job
whose ResourceQuota is filled by other granted work still keeps its turn in raftalloc.

A ResourceQuota counts a pod only once it exists. The pods that resumed Jobs have yet to create are
therefore *claimed*, or several Jobs would be resumed into the same room.
"""

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.integrations.kubernetes.model.quantities import format_resource

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftalloc.integrations.kubernetes.apiserver.cache import NamespaceIndex
    from raftalloc.integrations.kubernetes.model.admission import QuotaUsage, ResourceQuota


class QuotaNeed(NamedTuple):
    """The pods that a group has yet to create in a namespace: each Job's pod, and their number."""

    namespace: str
    pods: Sequence[tuple[QuotaUsage, int]]

    def total(self, quota: ResourceQuota) -> Counter[str]:
        total: Counter[str] = Counter()
        for usage, count in self.pods:
            if usage.counts_against(quota):
                total.update({key: amount * count for key, amount in usage.amounts.items()})
        return total


class QuotaRoom:
    """Tracks the claims on ResourceQuotas, and the groups that wait for room in one.

    `wake` is called with the agent ID of a waiting group once its pods would fit.
    """

    def __init__(self, quotas: NamespaceIndex[ResourceQuota], wake: Callable[[str], None]) -> None:
        self._quotas = quotas
        self._wake = wake
        self._claims: dict[str, QuotaNeed] = {}
        self._waiting: dict[str, QuotaNeed] = {}
        quotas.cache.subscribe(lambda key, _old, _new: self._wake_fitting(key.partition("/")[0]))

    def find_shortage(self, agent: str, need: QuotaNeed, *, ignored: str = "") -> str:
        """Describe the first ResourceQuota without room, as the API server does, or return ""."""
        others = [claim for owner, claim in self._claims.items() if owner != agent]
        for quota in self._quotas.of(need.namespace):
            requested = need.total(quota)
            used = Counter(quota.used)
            for claim in others:
                if claim.namespace == need.namespace:
                    used.update(claim.total(quota))
            exceeded = [
                key
                for key, hard in sorted(quota.hard.items())
                if requested[key] and used[key] + requested[key] > hard
            ]
            if exceeded and quota.name != ignored:
                return (
                    f"exceeded ResourceQuota: {quota.name}, requested: {_list(exceeded, requested)}, "
                    f"used: {_list(exceeded, used)}, limited: {_list(exceeded, Counter(quota.hard))}"
                )
        return ""

    def exceeds_limit(self, need: QuotaNeed) -> bool:
        """Return whether a ResourceQuota would refuse the pods even in an empty namespace."""
        return any(
            amount > quota.hard.get(key, amount)
            for quota in self._quotas.of(need.namespace)
            for key, amount in need.total(quota).items()
        )

    def is_waiting(self, agent: str) -> bool:
        return agent in self._waiting

    def update(self, agent: str, *, claim: QuotaNeed | None, wait: QuotaNeed | None) -> None:
        """Replace a group's claim and the need that it waits with. None drops either."""
        previous = self._claims.pop(agent, None)
        self._waiting.pop(agent, None)
        if claim:
            self._claims[agent] = claim
        elif previous:
            self._wake_fitting(previous.namespace)
        if wait:
            self._waiting[agent] = wait
            if not self.find_shortage(agent, wait):  # Room appeared during the reconciliation.
                self._wake(agent)

    def _wake_fitting(self, namespace: str) -> None:
        for agent, need in self._waiting.items():
            if need.namespace == namespace and not self.find_shortage(agent, need):
                self._wake(agent)


def _list(keys: Iterable[str], amounts: Counter[str]) -> str:
    return ",".join(f"{key}={format_resource(key, amounts[key])}" for key in keys)
