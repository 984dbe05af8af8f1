"""Follow the ResourceClaims and their templates, and add their GPUs to the pods.

Of the pods that share a claim, only the *payer* is charged for it. Until one of them is past its gate,
each must be granted the GPUs, or it could start beyond its quota.
"""

import asyncio
import math
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.core.model.quantities import GPU
from raftalloc.integrations.kubernetes.apiserver.api import Resource
from raftalloc.integrations.kubernetes.apiserver.cache import Cache
from raftalloc.integrations.kubernetes.caches.devices import RESOURCE_API, Devices
from raftalloc.integrations.kubernetes.model.charges import NO_CHARGE, UNCERTAIN, UNCHARGED, Charge
from raftalloc.integrations.kubernetes.model.claims import project_claim, project_claim_template
from raftalloc.integrations.kubernetes.model.jobs import ExpectedPod
from raftalloc.integrations.kubernetes.model.pods import parse_time, with_charge
from raftalloc.integrations.kubernetes.runtime.controller import run_components
from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue, monotonic, unix_time
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable

    from raftalloc.integrations.kubernetes.apiserver.api import Api
    from raftalloc.integrations.kubernetes.model.claims import Claim, ClaimReference
    from raftalloc.integrations.kubernetes.model.devices import Card
    from raftalloc.integrations.kubernetes.model.nodes import Node
    from raftalloc.integrations.kubernetes.model.pods import Pod

_REVIEW_SECONDS: Final = 0.5
"""Changes that may concern any pod or Job are collected for this long."""
CLOSED_SECONDS: Final = 30.0
"""No pod joins a claim for this long after a preemption for its GPUs, while its other pods follow."""
_log = get_logger(__name__)


class _User(NamedTuple):
    """A pod that names a claim. The least is the payer.

    Evicting the payer frees nothing while another user stays, so it is the hardest one to evict.
    Among equals, it is the last to end, since a late takeover revokes grants (see `scheduling.claims.recovery`).
    """

    is_waiting: bool
    cannot_pay: bool
    is_unbound: bool
    is_managed: bool
    negated_rank: int
    negated_end: float
    created: str
    key: str


class _Closure(NamedTuple):
    """A claim takes no new pods until this event loop time, or until its preemptor stops waiting."""

    preemptor_id: int
    ends_at: float


def _to_user(pod: Pod, *, has_lapsed: bool) -> _User:
    end = parse_time(pod.created) + pod.duration_ms / 1000 if pod.duration_ms else math.inf
    return _User(
        is_waiting=not (pod.node or pod.allocation_id),
        cannot_pay=has_lapsed or pod.is_abandoned(unix_time()),
        is_unbound=not pod.node,
        is_managed=pod.is_managed,
        negated_rank=-pod.rank,
        negated_end=-end,
        created=pod.created,
        key=pod.key,
    )


class Claims:
    """Keeps `Pod.charge` current. If the resource API cannot be read, no claim is charged.

    Attributes:
        synced: Set once the pods and nodes have their GPUs, or the API is known to be unusable.
    """

    def __init__(self, api: Api, nodes: Cache[Node], pods: Cache[Pod]) -> None:
        self.devices = Devices(api, nodes)
        self.synced = asyncio.Event()
        self._nodes = nodes
        self._pods = pods
        self._claims = Cache(api, Resource(RESOURCE_API, "resourceclaims"), project_claim)
        self._templates = Cache(
            api, Resource(RESOURCE_API, "resourceclaimtemplates"), project_claim_template
        )
        self._users: dict[str, dict[str, _User]] = {}
        """By the claim's key and then the pod's."""
        self._payers: dict[str, _User] = {}
        self._lapsed: dict[str, int] = {}
        """The ID of each user's allocation that has ended, by the pod's key."""
        self._closures: dict[str, _Closure] = {}
        self._listeners: list[Callable[[], None]] = []
        self._reviews = WorkQueue("claims", self._review)  # Its only key is "".
        pods.amend = self._amend_pod

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call `listener` when the charge of a pod that does not exist yet may have changed."""
        self._listeners.append(listener)

    def mark_lapsed(self, pod: Pod) -> None:
        """Pass a pod's claims on to their other users, because its allocation has ended."""
        self._lapsed[pod.key] = pod.allocation_id
        self._pods.refresh([pod.key])

    def close(self, claims: Iterable[str], preemptor_id: int) -> None:
        """Keep new pods off some claims for a while, or replacements would keep their GPUs from a preemptor."""
        for claim in filter(self._has_admitted_user, claims):
            self._closures[claim] = _Closure(preemptor_id, monotonic() + CLOSED_SECONDS)
            self._pods.refresh(self._users[claim])
        self._schedule_review()

    def reopen(self, preemptor_id: int, granted_nodes: Container[str] = ()) -> None:
        """Open the claims that were closed for a request that no longer waits, except on the nodes that it got."""
        for claim, closure in list(self._closures.items()):
            is_needed = any(user.node in granted_nodes for user in self.users(claim))
            if closure.preemptor_id == preemptor_id and not is_needed:
                del self._closures[claim]
                self._schedule_review()

    def is_closed_for(self, preemptor_id: int) -> bool:
        return any(each.preemptor_id == preemptor_id for each in self._closures.values())

    def _has_admitted_user(self, claim: str) -> bool:
        return not all(user.is_waiting for user in self._users.get(claim, {}).values())

    def has_lapsed(self, pod: Pod) -> bool:
        return self._lapsed.get(pod.key) == pod.allocation_id

    def is_charged_pod(self, pod: Pod, claim: str) -> bool:
        return claim in self._payers and self._payers[claim].key == pod.key

    def is_charged_to_managed_pod(self, claim: str) -> bool:
        return claim in self._payers and self._payers[claim].is_managed

    def users(self, claim: str) -> list[Pod]:
        return [self._pods.items[key] for key in self._users.get(claim, ())]

    def has_gpus(self, pod: Pod, reference: ClaimReference) -> bool:
        """Return whether one of a pod's claims takes GPUs, whichever pod is charged for them."""
        charge = self._measure(pod, reference, ())
        return bool(charge.resources[GPU] or charge.relies_on_charged_pod)

    def measure_unallocated(self, pod: Pod) -> Charge:
        """Return the charge of a pod's named claims that have no node yet, whichever pod pays it."""
        named = (self._claims.items.get(each.claim) for each in pod.claims if not each.template)
        unallocated = (claim for claim in named if claim and claim.devices is None)
        return sum(
            (self.devices.measure(each, pod.claim_nodes, "") for each in unallocated), NO_CHARGE
        )

    def count_gpus(self, pod: Pod, claims: Container[str]) -> int:
        """Return a pod's charge for the GPUs of some of its claims."""
        references = (each for each in pod.claims if each.claim in claims)
        return sum(self._measure(pod, each, ()).resources[GPU] for each in references)

    def find_withdrawn(self, node: str, pods: Iterable[Pod]) -> list[Card]:
        """Return the GPUs that a node's pods have claimed, and that it no longer offers."""
        claims = (self._claims.items.get(each.claim) for pod in pods for each in pod.claims)
        devices = {device for claim in claims if claim for device in claim.devices or ()}
        return self.devices.find_withdrawn(devices, node)

    async def run(self) -> None:
        caches = (self.devices.classes, self.devices.slices, self._templates, self._claims)
        missing = [cache.plural for cache in caches if not await cache.try_list()]
        if missing:
            _log.warning(
                "GPUs from resource claims are not counted",
                missing=", ".join(missing),
                remedy="allow list and watch on these in resource.k8s.io/v1, then restart",
            )
            self.synced.set()
            return
        self.devices.enable()
        await self._review("")
        self._claims.subscribe(self._on_claim)
        self._nodes.subscribe(self._on_node)
        for cache in (self.devices.classes, self.devices.slices, self._templates):
            cache.subscribe(self._schedule_review)
        self.synced.set()
        await run_components([*caches, self._reviews])

    def _schedule_review(self, *_change: object) -> None:
        self._reviews.add_after("", _REVIEW_SECONDS)

    async def _review(self, _key: str) -> None:
        now = monotonic()
        self._closures = {key: each for key, each in self._closures.items() if each.ends_at > now}
        if self._closures:
            self._reviews.add_after("", min(each.ends_at for each in self._closures.values()) - now)
        self._pods.refresh([key for key, pod in self._pods.items.items() if pod.claims])
        for listener in self._listeners:
            listener()

    def _on_node(self, name: str, old: Node | None, new: Node | None) -> None:
        if self.devices.has_slices(name) or any(node and node.cards for node in (old, new)):
            self._schedule_review()

    def _on_claim(self, key: str, old: Claim | None, new: Claim | None) -> None:
        self._pods.refresh(self._users.get(key, ()))
        if any(claim and not claim.is_generated for claim in (old, new)):
            self._schedule_review()  # A Job may name it.

    def _amend_pod(self, key: str, pod: Pod | None) -> Pod | None:
        old = self._pods.items.get(key)
        if not ((old and old.claims) or (pod and pod.claims)):
            return pod
        users: dict[str, _User | None] = dict.fromkeys(_claim_keys(old) if old else ())
        if not (pod and self.has_lapsed(pod)):
            self._lapsed.pop(key, None)
        if pod and not pod.has_succeeded:
            current = _to_user(pod, has_lapsed=self.has_lapsed(pod))
            users.update(dict.fromkeys(_claim_keys(pod), current))
        changed = [claim for claim, user in users.items() if self._set_user(claim, key, user)]
        for claim in changed:
            self._pods.refresh(self._users.get(claim, {}).keys() - {key})
        return pod and self.charge(pod)

    def _set_user(self, claim: str, pod_key: str, user: _User | None) -> bool:
        """Record or remove a user of a claim. Return whether that has changed the payer."""
        if self._users.get(claim, {}).get(pod_key) == user:
            return False
        users = self._users.setdefault(claim, {})
        if user:
            users[pod_key] = user
        else:
            del users[pod_key]
        previous = self._payers.pop(claim, None)
        if users:
            self._payers[claim] = min(users.values())
        else:
            del self._users[claim]
        if claim in self._closures and not self._has_admitted_user(claim):
            del self._closures[claim]
            self._schedule_review()  # A Job may wait for it.
        return self._payers.get(claim) != previous

    def charge(self, pod: Pod, paid: Container[str] = ()) -> Pod:
        """Return a pod with the GPUs of its claims, except for the claims in `paid`."""
        if not pod.claims:
            return pod
        if not self.devices.is_enabled:
            return with_charge(pod, UNCHARGED)
        parts = (self._measure(pod, reference, paid) for reference in pod.claims)
        return with_charge(pod, sum(parts, NO_CHARGE))

    def charge_together(self, pods: Iterable[Pod]) -> list[Pod]:
        """Charge each claim to only the first of some pods that all start together."""
        paid: set[str] = set()
        charged = []
        for pod in pods:
            charged.append(self.charge(pod, paid))
            paid.update(_claim_keys(pod))
        return charged

    def _measure(self, pod: Pod, reference: ClaimReference, paid: Container[str]) -> Charge:
        created = self._claims.items.get(reference.claim)
        claim = created or self._templates.items.get(reference.template)
        if claim is None or (claim.is_deleting and pod.gated):
            return Charge(problem=_describe_missing(reference))
        charge = self.devices.measure(claim, pod.claim_nodes, pod.node)
        if not (created or isinstance(pod, ExpectedPod)):
            return charge + Charge(awaits_claim=True)
        if charge.problem or not charge.resources:
            return charge
        payer = self._payers.get(reference.claim)
        other_payer = payer if payer and payer.key != pod.key else None
        if pod.gated and reference.claim in self._closures:
            name = reference.claim.partition("/")[2]
            return Charge(problem=f"The pods that use ResourceClaim {name} are being preempted")
        if other_payer and other_payer.cannot_pay and not pod.node:
            # That pod still takes the GPUs from their node, but no quota is charged for them.
            charge = replace(charge, requests=Counter())
        elif other_payer and not other_payer.is_waiting:
            return Charge(is_uncertain=True, relies_on_charged_pod=True)
        if reference.claim in paid:
            return UNCERTAIN
        # It must run wherever the payer does, so only the payer may preempt.
        return charge + UNCERTAIN if other_payer else charge


def _claim_keys(pod: Pod) -> list[str]:
    return [reference.claim for reference in pod.claims if reference.claim]


def _describe_missing(reference: ClaimReference) -> str:
    kind = "ResourceClaim" if reference.claim else "ResourceClaimTemplate"
    name = (reference.claim or reference.template).partition("/")[2]
    return f"{kind} {name} is missing or being deleted; create it"
