"""The decorator that states a program's result, and what the programs share."""

import subprocess
import sys
import time
from dataclasses import dataclass

from raftalloc import Rejected

AGENT = "crawler-7d9f8b6c5-x2k4q"
CORE = {"cpu": 1, "agent_id": AGENT}
HELD_THEN_RELEASED = [1, 0]
RAFTALLOC = (sys.executable, "-m", "raftalloc.cli.main")
_POLL_S = 0.05


@dataclass(frozen=True)
class Statement:
    result: object
    embedded: bool
    heavy: bool
    only_alone: bool


def gives(result, *, embedded=False, heavy=False, only_alone=False):
    """Mark a function of a manager as a program. It runs in an empty directory.

    Args:
        result: What the program returns, as it reads in JSON, or the name of the exception that it raises.
        embedded: Give it an empty embedded replica. Otherwise it shares a cluster whose only node is this
            machine, with one core, and must leave that core free.
        heavy: Only heavy tests run it. It takes seconds, or is a variant of another program that reads a bill.
        only_alone: Do not run it again beside the neighbour, because it sets up that party itself.
    """

    def mark(function):
        function.statement = Statement(result, embedded, heavy, only_alone)
        return function

    return mark


def held(manager):
    return len(manager.allocations_of(AGENT, keep_alive=False))


def poll(read):
    """Return the first true result of `read`. The runner ends a program that polls for too long."""
    while not (result := read()):
        time.sleep(_POLL_S)
    return result


def try_acquire(manager, **request):
    """Acquire and release. Return "granted", or the code of the rejection."""
    try:
        with manager.acquire(**request):
            return "granted"
    except Rejected as error:
        return error.code


def command(line):
    """Run a raftalloc command, and return its output."""
    return subprocess.check_output([*RAFTALLOC, *line.split()], text=True).strip()


def use_tokens(manager, team="research", *, model="large", **tokens):
    """Record a call under the rate limit `llm`."""
    limiter = manager.rate_limiter("llm", agent_type=team, agent_id=f"{team}_1")
    with limiter.acquire(model=model) as permit:
        permit.settle(**tokens)


def bill(manager, **filters):
    return round(manager.analyze_cost(**filters).total, 6)


def spent(manager, team="research"):
    (budget,) = manager.get_quota_usage(team).budgets
    return round(budget.spent, 6)
