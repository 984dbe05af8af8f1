"""Keep two pods from starting with GPUs for one shared claim, if either draws from a reservation.

Every waiting pod of a claim requests its GPUs, and all but the charged pod give those up later. A draw
cannot give up the only reserved kind that it has, so the claim would stay charged twice.
"""

from typing import TYPE_CHECKING

from raftalloc.core.model.quantities import GPU
from raftalloc.integrations.kubernetes.placement.node_assignments import has_surplus_gpus
from raftalloc.integrations.kubernetes.scheduling.claims.ledger import shared_claims

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod


class SharedDraws:
    """Lets one such pod start at a time. The others then request their resources without the GPUs."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._starting: dict[str, int] = {}
        """The allocation ID of each pod that is being ungated with the GPUs of a shared claim, by key."""
        view.pods.subscribe(self._on_pod)

    def _on_pod(self, key: str, _old: Pod | None, new: Pod | None) -> None:
        if new is None or new.allocation_id:
            self._starting.pop(key, None)

    def is_duplicate(self, pod: Pod, grant: Allocation) -> bool:
        """Return whether a grant has GPUs that a pod no longer needs, and a draw would have to give up."""
        is_oversized = pod.charge.relies_on_charged_pod and has_surplus_gpus(pod, grant)
        return is_oversized and _has_draw(grant, *self._find_other_grants(pod))

    def try_start(self, pairs: Sequence[tuple[Pod, Allocation]]) -> bool:
        """Note that pods are about to be ungated, unless they must first learn of another pod's start."""
        with_gpus = [pair for pair in pairs if GPU in pair[1].resources and shared_claims(pair[0])]
        if any(self._is_contested(pod, grant) for pod, grant in with_gpus):
            return False
        self._starting.update((pod.key, grant.id) for pod, grant in with_gpus)
        return True

    def _is_contested(self, pod: Pod, grant: Allocation) -> bool:
        """Return whether the cache has yet to show if another pod starts with the same GPUs."""
        others = [
            each for each in self._find_other_grants(pod) if each.request_id != grant.request_id
        ]
        current = self._view.pods.items.get(pod.key)
        is_outdated = current is None or current.charge != pod.charge
        is_other_starting = any(each.id in self._starting.values() for each in others)
        return (is_outdated or is_other_starting) and _has_draw(grant, *others)

    def _find_other_grants(self, pod: Pod) -> Iterator[Allocation]:
        """Yield the GPU allocations of the other admitted pods that use a pod's shared claims."""
        for user in self._find_users(pod):
            allocation_id = user.allocation_id or self._starting.get(user.key, 0)
            allocation = self._view.allocations.get(allocation_id)
            if allocation and GPU in allocation.resources:
                yield allocation

    def _find_users(self, pod: Pod) -> list[Pod]:
        users = (user for claim in shared_claims(pod) for user in self._view.claims.users(claim))
        return [user for user in users if user.uid != pod.uid]


def _has_draw(*allocations: Allocation) -> bool:
    return any(each.reservation_id for each in allocations)
