"""Explain before a replay which parts of a trace match nothing in the fleet."""

from collections import Counter
from collections.abc import Iterator, Sequence

from raftalloc.core.model.quantities import display_unit, format_quantity
from raftalloc.replay.traces.fleet import NodeSpec
from raftalloc.replay.traces.tasks import Task
from raftalloc.values.text import quote, show


def find_mismatches(tasks: Sequence[Task], fleet: Sequence[NodeSpec]) -> Iterator[str]:
    """Yield warnings about unknown GPU models, oversized tasks and inconsistent user names."""
    yield from _unknown_models(tasks, fleet)
    yield from _oversized_tasks(tasks, fleet)
    spellings: dict[str, str] = {}
    for user in dict.fromkeys(task.user for task in tasks):
        if (first := spellings.setdefault(user.casefold(), user)) != user:
            yield f"{quote(first)} and {quote(user)} differ only in case but are separate users"


def _unknown_models(tasks: Sequence[Task], fleet: Sequence[NodeSpec]) -> Iterator[str]:
    known = {model.encode().lower(): model for node in fleet for model in node.devices}
    available = show(", ".join(sorted(known.values()))) or "no GPUs"
    for model in dict.fromkeys(model for task in tasks for model in task.gpu_models):
        if model.encode().lower() not in known:
            yield f"GPU model {quote(model)} matches no node; the fleet has {available}"


def _oversized_tasks(tasks: Sequence[Task], fleet: Sequence[NodeSpec]) -> Iterator[str]:
    largest = Counter[str]()
    for capacity in {node.capacity for node in fleet}:
        largest |= Counter(dict(capacity))
    lines: dict[str, list[int]] = {}
    for task in tasks:
        for kind, amount in task.demand:
            if amount > largest[kind]:
                lines.setdefault(kind, []).append(task.line)
    for kind, (first, *rest) in lines.items():
        others = f" and {len(rest)} more" if rest else ""
        maximum = f"{format_quantity(kind, largest[kind])} {display_unit(kind)}"
        yield f"trace line {first}{others}: needs more {kind} than the largest node has ({maximum})"
