"""Recompute usage per node, device, provider and quota to detect overcommitment.

The ledger uses only events and shares no accounting code with the server. Reducing capacity below
current usage is allowed; granting beyond capacity is a violation.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.cli.commands.demo.log import Fault, Seen
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

_ROOT: Final = "root"
_ANCESTORS_MAX: Final = 1000


@dataclass(slots=True)
class _Row:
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
        self.faults: list[Fault] = []
        self._replica = replica
        self._rows: dict[str, _Row] = defaultdict(_Row)
        self._quotas: dict[str, _Quota] = {}
        self._charged: dict[str, Counter[str]] = defaultdict(Counter)
        self._live: dict[int, _Holding] = {}

    def take(self, event: Seen) -> None:
        """Update usage for one event and check any grant."""
        match event.type:
            case "NodeRegistered":
                self._register(event)
            case "NodeRemoved":
                self._rows.pop(event.text("node_id"), None)
            case "QuotaSet":
                self._set_quota(event)
            case "QuotaDeleted":
                self._quotas.pop(event.text("name"), None)
            case "Granted":
                self._grant(event)
            case "Ended":
                self._end(event)

    def _register(self, event: Seen) -> None:
        row = self._rows[event.text("node_id")]
        models = event.names("devices")
        row.capacity = event.amounts("capacity")
        if models:
            row.capacity.setdefault(GPU, len(models) * DEVICE_UNITS)
        row.device_count = len(models)
        row.devices += [0] * (len(models) - len(row.devices))

    def _set_quota(self, event: Seen) -> None:
        name = event.text("name")
        parent = event.text("parent") or (_ROOT if name != _ROOT else "")
        self._quotas[name] = _Quota(parent, event.amounts("limits"))

    def _grant(self, event: Seen) -> None:
        demand = event.amounts("demand")
        parts = tuple(
            (supplier, kind, amount)
            for (kind, amount), supplier in zip(
                demand.items(), event.names("suppliers"), strict=True
            )
        )
        devices = tuple((int(number), units) for number, units in event.amounts("devices").items())
        holding = _Holding(event.text("node_id"), parts, devices, event.text("agent_type"))
        self._live[event.number("allocation_id")] = holding
        self._add(holding, 1)
        self._check_rows(event, holding)
        self._check_devices(event, holding, demand.get(GPU, 0))
        self._check_quotas(event, holding, demand)

    def _end(self, event: Seen) -> None:
        holding = self._live.pop(event.number("allocation_id"), None)
        if holding is None:
            self._complain(
                event, f"allocation {event.number('allocation_id')} ended but was not active"
            )
        else:
            self._add(holding, -1)

    def _add(self, holding: _Holding, sign: int) -> None:
        for supplier, kind, amount in holding.parts:
            if supplier in self._rows:
                self._rows[supplier].used[kind] += sign * amount
            for name in self._path(holding.agent_type):
                self._charged[name][kind] += sign * amount
        row = self._rows.get(holding.node_id)
        for number, units in holding.devices:
            if row is not None and number < len(row.devices):
                row.devices[number] += sign * units

    def _path(self, agent_type: str) -> Iterable[str]:
        """Yield an agent type's quota and its ancestors. Reparenting in use is not modelled."""
        name = agent_type
        for _ in range(_ANCESTORS_MAX):
            if not name:
                return
            yield name
            name = self._quotas[name].parent if name in self._quotas else ""

    def _check_rows(self, event: Seen, holding: _Holding) -> None:
        for supplier, kind, _ in holding.parts:
            row = self._rows.get(supplier)
            if row is None:
                self._complain(event, f"{kind} was allocated on unregistered supplier {supplier}")
            elif row.used[kind] > row.capacity.get(kind, 0):
                has = row.capacity.get(kind, 0)
                self._complain(
                    event,
                    f"{supplier} has {row.used[kind]} of {kind} allocated, above its capacity of {has}",
                )

    def _check_devices(self, event: Seen, holding: _Holding, asked: int) -> None:
        if sum(units for _, units in holding.devices) != asked:
            self._complain(
                event, f"devices {holding.devices} do not add up to the {asked} gpu units requested"
            )
        row = self._rows.get(holding.node_id)
        for number, _ in holding.devices:
            if row is None or number >= row.device_count:
                self._complain(event, f"{holding.node_id} has no device {number}")
            elif row.devices[number] > DEVICE_UNITS:
                given = row.devices[number]
                self._complain(
                    event, f"{holding.node_id} has {given} units allocated on device {number}"
                )

    def _check_quotas(self, event: Seen, holding: _Holding, demand: Mapping[str, int]) -> None:
        for name in self._path(holding.agent_type):
            limits = self._quotas[name].limits if name in self._quotas else {}
            for kind in demand:
                used = self._charged[name][kind]
                if kind in limits and used > limits[kind]:
                    self._complain(
                        event,
                        f"quota {name} uses {used} of {kind}, above its limit of {limits[kind]}",
                    )

    def _complain(self, event: Seen, message: str) -> None:
        self.faults.append(Fault("over_capacity", self._replica, event.index, message))
