"""Recompute usage per node, device, provider and quota to detect overcommitment.

The ledger uses only events and shares no accounting code with the server. Reducing capacity below
current usage is allowed; granting beyond capacity is a violation.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.cli.commands.demo.log import ParsedEvent, Violation
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

_ROOT: Final = "root"
_ANCESTORS_MAX: Final = 1000


@dataclass(slots=True)
class _Supplier:
    """Capacity and usage of a node or provider.

    `devices` holds the used units per device. It can be longer than `device_count` if devices were
    removed while in use.
    """

    capacity: dict[str, int] = field(default_factory=dict)
    device_count: int = 0
    devices: list[int] = field(default_factory=list)
    used: Counter[str] = field(default_factory=Counter)


@dataclass(slots=True)
class _Quota:
    """A quota. Resource kinds absent from `limits` are unlimited."""

    parent: str = ""
    limits: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Holding:
    """Resources held by an active allocation.

    Attributes:
        parts: (supplier, resource kind, amount) tuples.
        devices: (device number, units) pairs on its node.
        agent_type: The quota it is charged to.
    """

    node_id: str
    parts: tuple[tuple[str, str, int], ...]
    devices: tuple[tuple[int, int], ...]
    agent_type: str


class Ledger:
    """Replays one replica's log and collects `violations`."""

    def __init__(self, replica: str) -> None:
        self.violations: list[Violation] = []
        self._replica = replica
        self._suppliers: dict[str, _Supplier] = defaultdict(_Supplier)
        self._quotas: dict[str, _Quota] = {}
        self._charged: dict[str, Counter[str]] = defaultdict(Counter)
        self._live: dict[int, _Holding] = {}

    def apply(self, event: ParsedEvent) -> None:
        """Update usage for one event and check any grant."""
        match event.type:
            case "NodeRegistered":
                self._register(event)
            case "NodeRemoved":
                self._suppliers.pop(event.get_str("node_id"), None)
            case "QuotaSet":
                self._set_quota(event)
            case "QuotaDeleted":
                self._quotas.pop(event.get_str("name"), None)
            case "Granted":
                self._grant(event)
            case "Ended":
                self._end(event)

    def _register(self, event: ParsedEvent) -> None:
        row = self._suppliers[event.get_str("node_id")]
        models = event.get_strings("devices")
        row.capacity = event.get_amounts("capacity")
        if models:
            row.capacity.setdefault(GPU, len(models) * DEVICE_UNITS)
        row.device_count = len(models)
        row.devices += [0] * (len(models) - len(row.devices))

    def _set_quota(self, event: ParsedEvent) -> None:
        name = event.get_str("name")
        parent = event.get_str("parent") or (_ROOT if name != _ROOT else "")
        self._quotas[name] = _Quota(parent, event.get_amounts("limits"))

    def _grant(self, event: ParsedEvent) -> None:
        demand = event.get_amounts("demand")
        parts = tuple(
            (supplier, kind, amount)
            for (kind, amount), supplier in zip(
                demand.items(), event.get_strings("suppliers"), strict=True
            )
        )
        devices = tuple(
            (int(number), units) for number, units in event.get_amounts("devices").items()
        )
        holding = _Holding(event.get_str("node_id"), parts, devices, event.get_str("agent_type"))
        self._live[event.get_int("allocation_id")] = holding
        self._add(holding, 1)
        self._check_suppliers(event, holding)
        self._check_devices(event, holding, demand.get(GPU, 0))
        self._check_quotas(event, holding, demand)

    def _end(self, event: ParsedEvent) -> None:
        holding = self._live.pop(event.get_int("allocation_id"), None)
        if holding is None:
            self._add_violation(
                event, f"allocation {event.get_int('allocation_id')} ended but was not active"
            )
        else:
            self._add(holding, -1)

    def _add(self, holding: _Holding, sign: int) -> None:
        for supplier, kind, amount in holding.parts:
            if supplier in self._suppliers:
                self._suppliers[supplier].used[kind] += sign * amount
            for name in self._quota_path(holding.agent_type):
                self._charged[name][kind] += sign * amount
        row = self._suppliers.get(holding.node_id)
        for number, units in holding.devices:
            if row is not None and number < len(row.devices):
                row.devices[number] += sign * units

    def _quota_path(self, agent_type: str) -> Iterable[str]:
        """Yield an agent type's quota and its ancestors. Reparenting in use is not modelled."""
        name = agent_type
        for _ in range(_ANCESTORS_MAX):
            if not name:
                return
            yield name
            name = self._quotas[name].parent if name in self._quotas else ""

    def _check_suppliers(self, event: ParsedEvent, holding: _Holding) -> None:
        for supplier, kind, _ in holding.parts:
            row = self._suppliers.get(supplier)
            if row is None:
                self._add_violation(
                    event, f"{kind} was allocated on unregistered supplier {supplier}"
                )
            elif row.used[kind] > row.capacity.get(kind, 0):
                capacity = row.capacity.get(kind, 0)
                self._add_violation(
                    event,
                    f"{supplier} has {row.used[kind]} of {kind} allocated, above its capacity of {capacity}",
                )

    def _check_devices(self, event: ParsedEvent, holding: _Holding, requested: int) -> None:
        if sum(units for _, units in holding.devices) != requested:
            self._add_violation(
                event,
                f"devices {holding.devices} do not add up to the {requested} gpu units requested",
            )
        row = self._suppliers.get(holding.node_id)
        for number, _ in holding.devices:
            if row is None or number >= row.device_count:
                self._add_violation(event, f"{holding.node_id} has no device {number}")
            elif row.devices[number] > DEVICE_UNITS:
                used = row.devices[number]
                self._add_violation(
                    event, f"{holding.node_id} has {used} units allocated on device {number}"
                )

    def _check_quotas(
        self, event: ParsedEvent, holding: _Holding, demand: Mapping[str, int]
    ) -> None:
        for name in self._quota_path(holding.agent_type):
            limits = self._quotas[name].limits if name in self._quotas else {}
            for kind in demand:
                used = self._charged[name][kind]
                if kind in limits and used > limits[kind]:
                    self._add_violation(
                        event,
                        f"quota {name} uses {used} of {kind}, above its limit of {limits[kind]}",
                    )

    def _add_violation(self, event: ParsedEvent, message: str) -> None:
        self.violations.append(Violation("over_capacity", self._replica, event.index, message))
