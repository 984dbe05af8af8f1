"""Reference implementation of node selectors, for integer comparisons."""

from raftalloc.core.model import commands
from raftalloc.core.model.commands import Constraint


def holds(value: str | None, constraint: Constraint) -> bool:
    if constraint.operator == commands.IN:
        return value in constraint.values
    if constraint.operator == commands.NOT_IN:
        return value not in constraint.values
    if constraint.operator == commands.EXISTS:
        return value is not None
    try:
        number, bound = int(value or ""), int(constraint.values[0])
    except ValueError:
        return False
    return number > bound if constraint.operator == commands.GT else number < bound
