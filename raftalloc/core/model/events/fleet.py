"""Events of nodes, providers and placement scoring."""

from dataclasses import dataclass

from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.placement_spec import (
    TypicalDemand,
)


@dataclass(frozen=True, slots=True)
class KindDefined:
    """A resource subtype, custom kind or GPU model was registered.

    Attributes:
        kind: Its name, such as `disk.nvme` or `browser`.
        provider: Whether it is a custom kind that providers supply, instead of nodes.
        replaces: The unused kind that was removed to make room for it, if any.
    """

    kind: str
    provider: bool = False
    replaces: str = ""


@dataclass(frozen=True, slots=True)
class WeightsSet:
    """The `best_fit` scoring weights were recomputed after fleet capacity changed.

    Attributes:
        weights: Weight per kind, inversely proportional to the fleet's capacity.
    """

    weights: Vector


@dataclass(frozen=True, slots=True)
class WorkloadSet:
    """The demand mix that `fgd` and `least_waste` use to estimate fragmentation was updated.

    Attributes:
        live: Number of active allocations when the mix was sampled.
        shapes: The most common demands and their counts.
        declared: Whether the mix was supplied explicitly, in which case it is never resampled.
    """

    live: int
    shapes: tuple[TypicalDemand, ...]
    declared: bool = False


@dataclass(frozen=True, slots=True)
class NodeRegistered:
    """A node or provider was added or updated.

    Attributes:
        node_id: The node or provider.
        provider: Whether it is a cluster-wide provider.
        capacity: Total resources offered.
        devices: One model name per GPU.
        attributes: Key-value pairs that placement constraints can match.
        static: Whether it is exempt from heartbeat checks.
        taints: Key-value pairs that exclude requests without a matching toleration.
        soft_taints: Taints that make the node a last resort instead of excluding it.
        discovered_by: The source of `discovered`: `program`, `agent` or `kubernetes`.
        discovered: The latest discovery report, if it is recorded apart from the values above.
        options: The values that were passed to discovery, which override `discovered`.
        settings: The operator's values, which override both.
    """

    node_id: str
    provider: bool
    capacity: Vector
    devices: tuple[str, ...]
    attributes: tuple[tuple[str, str], ...]
    static: bool
    taints: tuple[tuple[str, str], ...] = ()
    soft_taints: tuple[tuple[str, str], ...] = ()
    discovered_by: str = ""
    discovered: tuple[tuple[str, str], ...] = ()
    options: tuple[tuple[str, str], ...] = ()
    settings: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class NodeStateChanged:
    """A node became ready, cordoned, draining or lost.

    Attributes:
        node_id: The node or provider.
        state: The new state.
        deadline_ms: Drain deadline or, if it is cordoned, the end of its maintenance; otherwise 0.
    """

    node_id: str
    state: int
    deadline_ms: int = 0


@dataclass(frozen=True, slots=True)
class NodeRemoved:
    """An empty node or provider was removed.

    Attributes:
        node_id: The node or provider.
    """

    node_id: str


@dataclass(frozen=True, slots=True)
class NodeMeasured:
    """A node's load report was recorded or cleared.

    Attributes:
        node_id: The node.
        shares: Utilization per kind, in thousandths; empty clears the report.
        beyond: Measured usage in excess of the amounts allocated at the time.
        until_ms: Time when the report expires.
        busy_devices: A 64-bit mask of the GPUs that were in use without an allocation.
    """

    node_id: str
    shares: Vector = ()
    beyond: Vector = ()
    until_ms: int = 0
    busy_devices: int = 0


@dataclass(frozen=True, slots=True)
class NodeThrottled:
    """A node stopped accepting non-critical work, or the thresholds that it exceeds changed.

    Attributes:
        node_id: The node.
        thresholds: The exceeded threshold of each kind, in percent.
        shares: Measured utilization per kind, in thousandths.
    """

    node_id: str
    thresholds: Vector
    shares: Vector


@dataclass(frozen=True, slots=True)
class NodeUnthrottled:
    """A throttled node accepts work of every priority again.

    Attributes:
        node_id: The node.
        shares: Measured utilization per kind, in thousandths; empty if the report has expired or
            was cleared.
    """

    node_id: str
    shares: Vector


@dataclass(frozen=True, slots=True)
class NodeContactChanged:
    """A cordoned or draining node was lost or came back. It keeps its state.

    Attributes:
        node_id: The node or provider.
        lost: Whether its heartbeats have timed out.
    """

    node_id: str
    lost: bool
