"""Replica load from separate agents, each with its own TLS connection.

`workload` defines the modes. `--case` selects cases, and `--quick` runs a tenth of the agents.
`herd` restarts three replicas under 1,000 holders, and `slow_herd` does so on half of their core.
"""

import os
from dataclasses import replace
from typing import Final

from tools.bench.agents import outages, steady
from tools.bench.agents.steady import Load
from tools.bench.figures import Figures
from tools.bench.registry import Bench, Context
from tools.chaos import etcd

NAME: Final = "agents"
SECONDS: Final = 18.0
"""A whole number of work cycles, renewal intervals and heartbeat intervals."""
QUICK_SECONDS: Final = 4.0
STEADY: Final = {
    "etcd": Load("etcd", 1_000),
    "empty": Load("empty", 1_000),
    "hold_300": Load("light-hold", 300),
    "hold": Load("hold", 1_000),
    "hold_3000": Load("light-hold", 3_000),
    "wait": Load("wait", 1_000),
    "work": Load("light-work", 1_000, nodes=1_000),
    "work_100": Load("light-work", 100),
    "managers_100": Load("work", 100),
    "budgets_100": Load("work", 100, has_budgets=True),
}
OUTAGES: Final = {
    "herd": Load("hold", 1_000),
    "slow_herd": Load("hold", 1_000),
    "processes": Load("work", 100),
}
CASES: Final = STEADY | OUTAGES


async def measure(context: Context) -> None:
    for run in range(context.runs):
        for case, load in CASES.items():
            if context.cases and case not in context.cases:
                continue
            if case == "etcd" and not etcd.on_path():
                context.log("etcd is skipped: it is not on PATH")
                continue
            if case == "slow_herd" and os.geteuid():
                context.log("slow_herd is skipped: halving a core needs root")
                continue
            if context.quick:
                load = replace(load, agents=load.agents // 10, nodes=load.nodes // 10)
            context.log(f"{case}: {load.agents} agents")
            directory = context.directory / f"{NAME}-{case}-{run}"
            if case in OUTAGES:
                results = await outages.measure(directory, load, halves_core=case == "slow_herd")
                # The margins belong together, which the summary of all runs would hide.
                margins = (f"{name} {value:g}" for name, (value, _) in results.items())
                context.log(f"{case}: {', '.join(margins)}")
            else:
                seconds = QUICK_SECONDS if context.quick else SECONDS
                results = await steady.measure(directory, load, seconds)
            for name, (value, unit) in results.items():
                context.figures.add(NAME, f"{case}_{name}", value, unit)


def relate(figures: Figures) -> None:
    """Compare the servers' CPU time."""
    for name, over, under in (
        ("idle holders / etcd (target: at most 4)", "hold", "etcd"),
        ("3,000 holders / 300 holders (target: at most 10)", "hold_3000", "hold_300"),
        ("rate-limit waiters / empty server (target: at most 1)", "wait", "empty"),
        ("working agents and nodes / empty server (target: at most 2.5)", "work", "empty"),
        ("light generator / Python managers (target: 0.75 to 1.25)", "work_100", "managers_100"),
        ("with budgets / without (target: at most 1.1)", "budgets_100", "managers_100"),
    ):
        figures.relate(name, (NAME, f"{over}_cpu"), [(NAME, f"{under}_cpu", 1.0)])


BENCH: Final = Bench(NAME, "a thousand agents with a connection each", measure, relate)
