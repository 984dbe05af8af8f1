"""Parse a replay's fleet from a node CSV file or a `uniform:N,cpu=64,memory=96` spec."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftalloc.core.model.quantities import (
    DEVICE_UNITS,
    DEVICES_PER_NODE_MAX,
    GPU,
    NODE,
    Vector,
    is_valid_kind,
    kind_scope,
)
from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.csv_reader import read_table
from raftalloc.replay.traces.header import Schema
from raftalloc.replay.traces.rows import Row
from raftalloc.replay.traces.text_file import Warn, log_warning, open_lines
from raftalloc.values.keywords import find_keyword
from raftalloc.values.kinds import parse_kind
from raftalloc.values.quantities import parse_amount

SCHEMA: Final = Schema(
    required=("node_id", "cpu_milli", "memory_mib"),
    optional=("num_gpu", "gpu_model"),
    numeric=("cpu_milli", "memory_mib", "num_gpu"),
)
NODES_MAX: Final = 1 << 20
UNIFORM: Final = "uniform:"
MODEL_UNKNOWN: Final = "gpu"
"""The GPU model used when none is specified."""


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """One node. `capacity` is in canonical units, with `gpu`; `devices` has a model per GPU."""

    node_id: str
    capacity: Vector
    devices: tuple[str, ...] = ()


def read_fleet(source: str, *, warn: Warn = log_warning) -> list[NodeSpec]:
    """Read nodes in order from a CSV path or `uniform:` spec. Raise InvalidRequest if invalid."""
    if source.lower().startswith(UNIFORM):
        try:
            return _parse_uniform(source)
        except InvalidRequest as error:
            raise InvalidRequest(source, error.problem, error.remedy) from None
    nodes = _from_file(source, warn)
    if not nodes:
        raise InvalidRequest(source, "has no nodes", "add at least one row")
    return nodes


def _from_file(path: str, warn: Warn) -> list[NodeSpec]:
    nodes: list[NodeSpec] = []
    lines: dict[str, int] = {}
    with open_lines(path) as text:
        _, table, rows = read_table(path, text, [SCHEMA], warn)
        for row in rows:
            spec = _parse_node(row)
            first = lines.setdefault(spec.node_id, row.line)
            if first != row.line:
                raise row.error(
                    "node_id",
                    f"{spec.node_id} is already defined on line {first}",
                    "use unique node ids",
                )
            nodes.append(spec)
            if len(nodes) > NODES_MAX:
                raise InvalidRequest(path, f"has more than {NODES_MAX} nodes", "use fewer rows")
    table.report(warn)
    return nodes


def _parse_node(row: Row) -> NodeSpec:
    amounts = [
        ("cpu", row.amount("cpu_milli", "cpu")),
        ("memory", row.amount("memory_mib", "memory")),
    ]
    device_count = row.integer("num_gpu", default=0, low=0, high=DEVICES_PER_NODE_MAX)
    devices: tuple[str, ...] = ()
    if device_count:
        devices = (row.name("gpu_model", MODEL_UNKNOWN),) * device_count
    elif row.value("gpu_model"):
        row.note("gpu_model was ignored, because num_gpu is 0 or missing")
    return NodeSpec(row.name("node_id"), _build_capacity(amounts, device_count), devices)


def _build_capacity(amounts: Sequence[tuple[str, int]], device_count: int) -> Vector:
    with_gpus = [*amounts, (GPU, device_count * DEVICE_UNITS)]
    return tuple(sorted((kind, amount) for kind, amount in with_gpus if amount))


def _parse_uniform(source: str) -> list[NodeSpec]:
    count_text, *pairs = source[len(UNIFORM) :].split(",")
    count = _parse_count(source, "the number of nodes", count_text, NODES_MAX)
    amounts: dict[str, int] = {}
    model = MODEL_UNKNOWN
    device_count = 0
    for pair in pairs:
        name, equals, value = map(str.strip, pair.partition("="))
        kind = find_keyword(name, ["gpu_model"]) or parse_kind(name, source)
        if kind in amounts or (kind == GPU and device_count):
            raise InvalidRequest(source, f"duplicate resource {kind}", "list each resource once")
        if kind == "gpu_model" and value:
            model = value
        elif kind == GPU:
            device_count = _parse_count(source, GPU, value, DEVICES_PER_NODE_MAX)
        elif equals and is_valid_kind(kind) and kind_scope(kind) == NODE:
            amounts[kind] = parse_amount(kind, value, field=source, round_down=True)
        else:
            raise InvalidRequest(
                source,
                f"{pair!r} is not a valid node capacity",
                "use a spec such as uniform:1300,cpu=64,memory=96,gpu=8,gpu_model=A100",
            )
    if not amounts and not device_count:
        raise InvalidRequest(
            source, "the nodes have no capacity", "add resources, e.g. cpu=64,memory=96"
        )
    capacity = _build_capacity(list(amounts.items()), device_count)
    width = len(str(count - 1))
    return [NodeSpec(f"u-{n:0{width}d}", capacity, (model,) * device_count) for n in range(count)]


def _parse_count(source: str, label: str, text: str, high: int) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 10 and 1 <= int(text) <= high):
        raise InvalidRequest(
            source, f"invalid value {text!r} for {label}", f"use an integer from 1 to {high}"
        )
    return int(text)
