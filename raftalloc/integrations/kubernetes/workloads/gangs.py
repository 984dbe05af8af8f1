"""Decides which members of a pod group start together, and which allocation each gets."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.integrations.kubernetes.scheduling.demand import node_needs, requirements, shape
from raftalloc.integrations.kubernetes.workloads.job_model import count_wanted

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Hashable, Sequence

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.workloads.job_model import Job


class Gang(NamedTuple):
    """The pods to start together. If there are none, `obstacle` says why."""

    pods: Sequence[Pod] = ()
    obstacle: str = ""
    is_invalid: bool = False


def count_needed(active: Sequence[Pod], members: Collection[Pod], jobs: Sequence[Job]) -> int:
    """Return the number of pods that must run together, given some `active` ones.

    Members that have succeeded count towards the size, or the retry of a Job's last pod would wait
    forever. They must have the same owner, because a later Job may reuse the group's name.
    """
    size = min(pod.group_size for pod in active)
    if len(jobs) == 1 and jobs[0].has_own_group:
        return min(size, count_wanted(jobs[0], members))
    finished = Counter(pod.owner for pod in members if pod.has_succeeded)
    finished |= Counter({job.pod.uid: job.finished for job in jobs})
    return size - sum(finished[owner] for owner in {pod.owner for pod in active} if owner)


def form_gang(
    waiting: Sequence[Pod],
    members: Collection[Pod],
    jobs: Sequence[Job] = (),
    *,
    may_differ: bool = True,
) -> Gang:
    """Choose from the `waiting` pods, oldest first, of a group that has no running member."""
    if not waiting:
        return Gang()
    if len({pod.group_size for pod in waiting}) > 1:
        return Gang(obstacle="The pods of the group differ in group-size", is_invalid=True)
    if not may_differ and _differ_in_nodes(waiting):
        problem = "The pods of the group differ in node selection, tolerations or GPU vendor"
        remedy = "run `raftalloc admin raise-rules 3` to allow that"
        return Gang(obstacle=f"{problem}; {remedy}", is_invalid=True)
    if len(waiting) < (needed := count_needed(waiting, members, jobs)):
        return Gang(obstacle=f"Waiting until {needed} pods of the group are ready to be scheduled")
    return Gang(waiting[: waiting[0].group_size])


def _differ_in_nodes(pods: Sequence[Pod]) -> bool:
    vendors = {requirements(pod).gpu_resource for pod in pods} - {""}
    return len(vendors) > 1 or len({node_needs(pod)[:2] for pod in pods}) > 1


def match(
    pods: Sequence[Pod], spare: Sequence[Allocation], fits: Callable[[Pod, Allocation], bool]
) -> list[tuple[Pod, Allocation]]:
    """Pair pods with allocations in order, first with those of exactly their size."""
    free = sorted(spare, key=lambda each: each.id)
    pairs = []
    if len(pods) == len(free) and all(map(fits, pods, free)):
        return list(zip(pods, free, strict=True))
    for is_exact in (True, False):
        unpaired: list[Pod] = []
        failed: set[Hashable] = set()
        for pod in pods:
            for index, allocation in enumerate(() if shape(pod) in failed else free):
                is_same = dict(allocation.resources) == pod.resources
                if (is_same or not is_exact) and fits(pod, allocation):
                    pairs.append((pod, free.pop(index)))
                    break
            else:
                failed.add(shape(pod))
                unpaired.append(pod)
        pods = unpaired
    return pairs
