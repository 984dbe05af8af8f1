"""The GPUs that resource claims add to a pod.

Until a claim is allocated, its size may be a range. The pod then needs quota for the most that it can
get, and a node with room for the least. If only that fits, it is handed over (see `placement.handover`).
"""

from collections import Counter
from dataclasses import dataclass, field, replace
from functools import reduce
from operator import and_, or_
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.integrations.kubernetes.model.devices import GPU_DRIVERS, Selection
from raftalloc.integrations.kubernetes.model.quantities import is_gpu_slice, to_amounts

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftalloc.integrations.kubernetes.model.claims import DeviceRequest
    from raftalloc.integrations.kubernetes.model.devices import Card, DeviceClass


@dataclass(frozen=True, slots=True)
class Charge:
    """The effect of one or more claims.

    Attributes:
        resources: The most that they can get, as in `Pod.resources`.
        requests: The least, as in `Pod.requests`. A driver's name stands for any of its GPUs.
        cards: The GPUs that they are known to hold.
        selections: The sorts of GPU that they may get.
        variant: The `Card.variant` that they name for all of their GPUs, or "".
        is_uncertain: Whether a node with enough free GPUs may still be of no use.
        is_selective: Whether kube-scheduler may insist on another model than the granted one.
        has_uncharged: Whether they ask for devices that are not counted.
        relies_on_charged_pod: Whether one of them is free only because an admitted pod is charged for it.
        awaits_claim: Whether Kubernetes has yet to create one of them from its template.
        problem: Why the pod cannot start with them, such as a missing object, or "".
    """

    resources: Counter[str] = field(default_factory=Counter)
    requests: Counter[str] = field(default_factory=Counter)
    cards: tuple[Card, ...] = ()
    selections: frozenset[Selection] = frozenset()
    variant: str = ""
    is_uncertain: bool = False
    is_selective: bool = False
    has_uncharged: bool = False
    relies_on_charged_pod: bool = False
    awaits_claim: bool = False
    problem: str = ""

    @property
    def driver(self) -> str:
        """The GPU driver that the pod's node must have, or ""."""
        return next((name for name in GPU_DRIVERS if name in self.requests), "")

    def __add__(self, other: Charge) -> Charge:
        variants = {each.variant for each in (self, other) if each.resources}
        is_mixed = len(variants) > 1  # A request cannot name a model for only some of its GPUs.
        return Charge(
            resources=self.resources + other.resources,
            requests=self.requests + other.requests,
            cards=self.cards + other.cards,
            selections=self.selections | other.selections,
            variant="" if is_mixed else max(variants, default=""),
            is_uncertain=self.is_uncertain or other.is_uncertain or is_mixed,
            is_selective=self.is_selective or other.is_selective or is_mixed,
            has_uncharged=self.has_uncharged or other.has_uncharged,
            relies_on_charged_pod=self.relies_on_charged_pod or other.relies_on_charged_pod,
            awaits_claim=self.awaits_claim or other.awaits_claim,
            problem=self.problem or other.problem,
        )


NO_CHARGE: Final = Charge()
UNCHARGED: Final = Charge(has_uncharged=True)
UNCERTAIN: Final = Charge(is_uncertain=True)


def count_cards(cards: Collection[Card]) -> Counter[str]:
    """Return the thousandths of each resource, driver and variant."""
    counts = Counter(name for card in cards for name in _list_names(card))
    return Counter({name: count * DEVICE_UNITS for name, count in counts.items()})


def _list_names(card: Card) -> list[str]:
    return list(dict.fromkeys(filter(None, (card.resource, card.driver, card.variant))))


def _to_selection(card: Card) -> Selection:
    return Selection.MIG if is_gpu_slice(card.resource) else Selection.WHOLE


def charge_named(card: Card, count: int, *, is_published: bool) -> Charge:
    """Return the charge of a request for GPUs like `card`, which a node may or may not publish."""
    requests = Counter(dict.fromkeys(_list_names(card), count * DEVICE_UNITS))
    return Charge(
        resources=Counter(to_amounts(requests)),
        requests=requests,
        selections=frozenset([_to_selection(card)]),
        variant=card.variant,
        is_uncertain=not is_published,
    )


def charge_cards(cards: Sequence[Card]) -> Charge:
    """Return the charge of an allocated claim, which ties its pods to the node of these GPUs."""
    requests = count_cards(cards)
    selections = frozenset(map(_to_selection, cards))
    resources = Counter(to_amounts(requests))
    return Charge(resources, requests, tuple(cards), selections, is_uncertain=True)


def estimate_request(
    request: DeviceRequest,
    device_class: DeviceClass,
    node_sizes: Collection[int],
    *,
    is_irregular: bool,
) -> Charge:
    """Return the charge of a request for GPUs.

    Args:
        request: The request.
        device_class: Its class.
        node_sizes: The numbers of such GPUs on the nodes that the pod may use.
        is_irregular: Whether those nodes have devices that are not registered as GPUs.
    """
    is_selective = request.is_selective or device_class.is_selective
    most = request.number or max(node_sizes, default=1)
    least = request.number or (1 if is_selective else min(node_sizes, default=1))
    if is_irregular or request.tolerates_taints or device_class.selection is Selection.PASSTHROUGH:
        least = 0
    names = [device_class.driver]
    if device_class.selection is Selection.WHOLE:
        names.append(GPU_DRIVERS[device_class.driver])
    return Charge(
        resources=Counter({GPU: most * DEVICE_UNITS}),
        requests=+Counter(dict.fromkeys(names, least * DEVICE_UNITS)),
        selections=frozenset([device_class.selection if least else Selection.ANY]),
        is_uncertain=is_selective or least != most,
        is_selective=is_selective,
    )


def merge_alternatives(options: Sequence[Charge]) -> Charge:
    """Return a charge that covers whichever option kube-scheduler takes."""
    if len(options) == 1:
        return options[0]
    return replace(
        sum(options, UNCERTAIN),
        resources=reduce(or_, (option.resources for option in options)),
        requests=reduce(and_, (option.requests for option in options)),
    )
