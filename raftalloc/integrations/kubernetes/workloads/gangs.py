"""Decide which members of a pod group start together, and which allocation each gets.

A gang forms once the waiting pods and the members that have already succeeded reach the group's size.
In a group of 4 of which 3 have succeeded, the retry of the last pod is a gang by itself.
"""

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.integrations.kubernetes.model.jobs import count_wanted
from raftalloc.integrations.kubernetes.placement.demand import shape

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Hashable, Sequence

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.model.jobs import Job
    from raftalloc.integrations.kubernetes.model.pods import Pod


class Gang(NamedTuple):
    """The pods to start together. If there are none, `obstacle` says why, unless no pod waits.

    `is_invalid` marks an obstacle that the user must correct, and that waiting will not remove.
    `minimum` is the fewest pods with which an elastic Job may start, or 0 if all are needed.
    """

    pods: Sequence[Pod] = ()
    obstacle: str = ""
    is_invalid: bool = False
    minimum: int = 0


def count_needed(active: Sequence[Pod], members: Collection[Pod], jobs: Sequence[Job]) -> int:
    """Return the number of pods that must run together, given some `active` ones.

    `members` is all of the group's pods, and `jobs` its Jobs. A pod's `owner` is the UID of the object
    that created it, such as a Job, and `job.pod.uid` is the Job's UID.

    Members that have succeeded count towards the size, or the retry of a Job's last pod would wait
    forever. They must have the same owner, because a later Job may reuse the group's name.
    """
    size = min(pod.group_size for pod in active)
    # If the group is exactly one Job, that Job knows how many pods it still needs at once.
    if len(jobs) == 1 and jobs[0].has_own_group:
        return min(size, count_wanted(jobs[0], members), jobs[0].minimum or size)
    finished = Counter(pod.owner for pod in members if pod.has_succeeded)
    # A Job's status also counts the pods that are already deleted. `|` takes the larger count.
    finished |= Counter({job.pod.uid: job.finished for job in jobs})
    owners = {pod.owner for pod in active if pod.owner}
    return size - sum(finished[owner] for owner in owners)


def form_gang(waiting: Sequence[Pod], members: Collection[Pod], jobs: Sequence[Job] = ()) -> Gang:
    """Choose from the `waiting` pods, oldest first, of a group that has no running member.

    `members` is all of the group's pods, including those that have succeeded.
    """
    if not waiting:
        return Gang()
    if len({pod.group_size for pod in waiting}) > 1:
        return Gang(obstacle="The pods of the group differ in group-size", is_invalid=True)
    needed = count_needed(waiting, members, jobs)
    if len(waiting) < needed:
        return Gang(obstacle=f"Waiting until {needed} pods of the group are ready to be scheduled")
    # Pods beyond the group's size are left to start once the gang runs.
    pods = waiting[: waiting[0].group_size]
    is_elastic = len(jobs) == 1 and jobs[0].minimum and 0 < needed < len(pods)
    return Gang(pods, minimum=needed if is_elastic else 0)


def match(
    pods: Sequence[Pod], spare: Sequence[Allocation], fits: Callable[[Pod, Allocation], bool]
) -> list[tuple[Pod, Allocation]]:
    """Pair pods with the `spare` allocations, which no pod owns. Pods that fit none are left out.

    If all fit one to one in order, as after a gang's grant, that is the result. Otherwise pods first
    take allocations of exactly their size, and then any that fit.
    """
    # In the order of their IDs, a gang's allocations line up with the members of its request.
    free = sorted(spare, key=lambda allocation: allocation.id)
    if len(pods) == len(free) and all(map(fits, pods, free)):
        return list(zip(pods, free, strict=True))

    def fits_exactly(pod: Pod, allocation: Allocation) -> bool:
        return dict(allocation.resources) == pod.resources and fits(pod, allocation)

    # Exact sizes go first, so that a small pod does not take the only allocation that a large one fits.
    exact_pairs, unpaired = _take_first_fits(pods, free, fits_exactly)
    other_pairs, _ = _take_first_fits(unpaired, free, fits)
    return exact_pairs + other_pairs


def _take_first_fits(
    pods: Sequence[Pod], free: list[Allocation], fits: Callable[[Pod, Allocation], bool]
) -> tuple[list[tuple[Pod, Allocation]], list[Pod]]:
    """Remove from `free` the first allocation that fits each pod. Return the pairs and the pods left."""
    pairs: list[tuple[Pod, Allocation]] = []
    unpaired: list[Pod] = []
    failed_shapes: set[Hashable] = set()
    for pod in pods:
        # Pods of one shape fit the same allocations, so one failed search answers for all.
        candidates = [] if shape(pod) in failed_shapes else free
        for position, allocation in enumerate(candidates):
            if fits(pod, allocation):
                pairs.append((pod, free.pop(position)))
                break
        else:
            failed_shapes.add(shape(pod))
            unpaired.append(pod)
    return pairs, unpaired
