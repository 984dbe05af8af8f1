"""The write outage after the leader is killed. This is scripts/chaos without its scenarios."""

from typing import TYPE_CHECKING, Final

from tools.bench.registry import Bench, Context
from tools.chaos import etcd, runner
from tools.chaos.plan import Plan
from tools.chaos.report import Report

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "failover"
ROUNDS: Final = 10
QUICK_ROUNDS: Final = 2
AGENTS: Final = 40
QUICK_AGENTS: Final = 10


async def measure(context: Context) -> None:
    """Kill the leader of a cluster under load, then do the same with etcd."""
    rounds, agents = (QUICK_ROUNDS, QUICK_AGENTS) if context.quick else (ROUNDS, AGENTS)
    plan, report = Plan(("kill",), rounds, 1, agents, scenarios=False), Report(1)
    directory = context.directory / "failover"
    await runner.run(plan, directory, report, context.log)
    for violation in report.violations:
        raise AssertionError(f"the cluster violated an invariant: {violation}")
    for gap in report.failovers_ms:
        context.figures.add(NAME, "write_outage", gap, "ms")
    for each in report.rounds:
        if each.slowest_ms is not None:
            context.figures.add(NAME, "slowest_call", each.slowest_ms, "ms")
    if context.peers and etcd.on_path():
        await etcd.measure_baseline(plan, directory, report, context.log)
        for setting, result in report.etcd.items():
            for gap in result["failovers_ms"]:
                context.figures.add(f"{NAME}, etcd {setting}", "write_outage", gap, "ms")


def relate(figures: Figures) -> None:
    """Compare with etcd."""
    for setting in etcd.SETTINGS:
        under = [(f"{NAME}, etcd {setting}", "write_outage", 1.0)]
        figures.relate(f"failover / etcd {setting}", (NAME, "write_outage"), under)


BENCH: Final = Bench(
    NAME, "the write outage after the leader is killed under load", measure, relate
)
