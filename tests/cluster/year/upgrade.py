"""Upgrade three replicas that have two closed months. `test_year.py` runs it as `upgrade SOURCE`.

SOURCE is the previous release. The steps are those of the upgrade guide and the changelog.
"""

import json
import os
import re
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock
from zoneinfo import ZoneInfo

import pytest

from raftalloc.api.v1 import quotas_pb2
from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import Unavailable
from tests.agent.fake_nvml import SharedDriver
from tests.cluster.year.site import CLOCK, SECONDS_MAX, Site, wait_for

ZONE = "Asia/Kolkata"
OPTIONS = f"--config cluster.toml --timeout {SECONDS_MAX}"
MODELS = ("openai/gpt-4o", "openai/gpt-4o-2024-08-06", "openai/gpt-4o-mini", "local/llama")
COMMANDS = """
import json, shlex, sys
from typer.testing import CliRunner
from raftalloc.cli.main import app

results = [CliRunner().invoke(app, shlex.split(line)) for line in sys.argv[1:]]
print(json.dumps([(each.exit_code, each.stdout, each.stderr) for each in results]))
"""
CALLS = """
import sys
from raftalloc import SyncResourceManager, TokenUsage

usage = TokenUsage(input=123_457, output=7_001, cache_read=50_003, cache_write=20_011)
with SyncResourceManager(config_path="cluster.toml", timeout=240) as manager:
    for limit, model in (each.split("/") for each in sys.argv[2:]):
        manager.rate_limiter(limit, agent_type=sys.argv[1]).acquire(model=model).settle(usage=usage)
"""
AGENT = """
import select, time
from raftalloc.cli.main import main

time.sleep = lambda seconds: select.select([], [], [], seconds)  # libfaketime breaks it.
main()
"""


def attempt(*lines):
    """Run commands in one new process, and return each one's exit code, stdout and stderr."""
    command = [sys.executable, "-c", COMMANDS, *(f"{line} {OPTIONS}" for line in lines)]
    results = json.loads(subprocess.check_output(command))
    with Path("commands.log").open("a") as log:
        for line, (code, output, errors) in zip(lines, results, strict=True):
            log.write(f"$ {line}\n{output}{errors}exit code {code}\n")
    return results


def run(*lines):
    results = attempt(*lines)
    assert not any(code for code, _, _ in results), results
    return [output for _, output, _ in results]


def call_models(team, *models, **variables):
    command = [sys.executable, "-c", CALLS, team, *models]
    subprocess.run(command, env=os.environ | variables, check=True)


def is_same_bill(line, old, new):
    """The fleet's cost is summed in other parts than before, so its last digit may differ."""
    if "--csv" in line:
        return new == old
    expected = json.loads(old, parse_float=lambda text: pytest.approx(float(text), rel=1e-12))
    return json.loads(new) == expected


class Upgrade:
    def __init__(self, source):
        self.site, self.driver, self.agent = Site(), SharedDriver("driver"), None
        self.old_path = os.pathsep.join((source, os.environ["PYTHONPATH"]))
        self.year = datetime.fromtimestamp(CLOCK.wall_ms() / 1000, UTC).year + 1
        self.key, self.bills = "", {}

    def released(self):
        """Run the previous release in the processes that a block starts."""
        return mock.patch.dict(os.environ, PYTHONPATH=self.old_path)

    def set_date(self, month, day, hour=12):
        date = datetime(self.year, month, day, hour, tzinfo=ZoneInfo(ZONE))
        self.site.set_clocks(int(date.timestamp()) * 1000)

    def restart_on(self, month, day):
        """Let time pass while the replicas are down, since a step of a running clock is not billed."""
        self.site.stop()
        self.set_date(month, day)
        self.site.start()

    def work(self):
        run("submit cpu=3 gpu=1 --type research --duration 7h", "submit cpu=1 --duration 5h")
        call_models("default", *MODELS, "unpriced/other")
        call_models("acme", *MODELS, RAFTALLOC_TOKEN=self.key)

    def live_two_months(self):
        self.set_date(1, 31, hour=20)
        Path("archive").mkdir()
        self.site.run("keys generate keys")
        self.site.run("certs init --config cluster.toml")
        self.site.run("certs issue --config cluster.toml --days 200")
        self.site.start()
        run("node register box cpu=32 --gpu A100:4 --static")
        # The previous release loses a day's bill if a price changes in the cluster's first minute.
        self.set_date(1, 31, hour=21)
        wait_for(lambda: self.site.now_ms() > CLOCK.wall_ms() - 600_000)
        self.key = run(
            f"price set cpu=0.037 gpu=2.13 --currency USD --timezone {ZONE}",
            *(f"limit set {name} requests=6000/min" for name in ("openai", "local", "unpriced")),
            "price import openai",
            "price set openai:input_tokens=1.7 --model gpt-4o",
            "price set local:input_tokens=0.2 local:output_tokens=0.7",
            "quota set research --budget cost=500/month",
            "auth token create acme --budget cost=50/month --models 'gpt-4o*,llama' --ttl 200d",
        )[-1].strip()
        self.work()
        self.restart_on(2, 14)
        run(
            "price set gpu=2.5 openai:output_tokens=9",
            "reservation create past gpu=2 --type research --start now --duration 3h",
        )
        self.work()
        self.restart_on(3, 3)
        run("reservation create open gpu=2 --type research --start now --duration 10h --name open")

    def start_agent(self):
        self.stop_agent()
        arguments = ["agent", "--node-id", "gpu1", "--config", "cluster.toml"]
        with Path("agent.log").open("a") as log:
            self.agent = subprocess.Popen(
                [sys.executable, "-c", AGENT, *arguments],
                env=os.environ | self.driver.environment(),
                stdout=log,
                stderr=log,
            )

    def stop_agent(self):
        if self.agent:
            self.agent.terminate()
            self.agent.wait()

    def withhold_card(self):
        """Take the card from its holder, again if the agent's first report of it came too late."""

        def is_withheld_after_a_grant():
            ((code, grant, _),) = attempt("submit gpu=1 --gpu-model H100 --lease 1h")
            if code:  # The node has yet to register.
                return False
            ending = f"allocation terminate {re.search('[0-9]+', grant)[0]} --reason test"
            return "withheld" in run(ending, "node show gpu1")[1]

        details = [(4242, "/usr/bin/python3", 70_000)]
        self.driver.set("GPU-a", busy=0, used_mib=70_000, pids=[4242], process_details=details)
        self.start_agent()
        wait_for(is_withheld_after_a_grant)

    def is_card_granted(self):
        return self.site.attempt("submit gpu=1 --gpu-model H100 --lease 1h")[0] == 0

    def read_bills(self, stage):
        lines = [
            f"analyze cost --month {self.year}-0{month} {view} {form}"
            for month in (1, 2)
            for view in ("--by team", "--by model", "--by day", "--by kind", "--quota acme")
            for form in ("--json", "--csv")
        ]
        self.bills[stage] = dict(zip(lines, run(*lines), strict=True))

    def committed(self):
        """Return what the team with the reservation has committed, in the currency."""
        (budget,) = self.site.call(
            lambda client: client.quotas.get_quota_usage(
                quotas_pb2.GetQuotaUsageRequest(agent_type="research")
            )
        ).quota.budgets
        return budget.committed_unit_s / 10**9

    def check_users(self, stage):
        self.read_bills(stage)
        call_models("acme", *MODELS, RAFTALLOC_TOKEN=self.key)
        assert not self.is_card_granted(), stage

    def roll(self, rules):
        """Restart the followers, and then the leader."""
        site = self.site
        leader = site.run("status")["leader"]
        for name in sorted(site.members, key=lambda each: each == leader):
            if name == leader:
                site.retry("admin transfer")
            site.stop(name)
            site.start(name)
            wait_for(lambda: self.has_caught_up(name))  # noqa: B023
        wait_for(lambda: all(site.status(name).rules_version == rules for name in site.members))
        site.retry("status --digest")

    def has_caught_up(self, name):
        index = self.site.call(lambda client: client.usage.utilization()).index
        try:
            return self.site.status(name).applied_index >= index
        except Unavailable:
            return False

    def take_steps(self):
        run(
            "price import openai",
            "price set local:cache_write_tokens=0.2 local:cache_write_1h_tokens=0.2",
            "price set unpriced:input_tokens=1 unpriced:output_tokens=2",
            "price set --discount openai=15%",
            "price delete cpu",
            "price set --timezone America/New_York",
            "node uncordon gpu1",
        )

    def check_bills(self):
        before = self.bills.pop("before")
        assert all(json.loads(old)["total"] > 0 for line, old in before.items() if "--json" in line)
        for stage, bills in self.bills.items():
            for line, old in before.items():
                assert is_same_bill(line, old, bills[line]), (stage, line)

    def main(self):
        with self.released():
            self.live_two_months()
            self.withhold_card()
            self.read_bills("before")
            _, setup = run("backup before.backup --key-file keys", "export config")
        with mock.patch.dict(os.environ, RAFTALLOC_UPGRADE_RULES="hold"):
            self.roll(PREVIOUS_RULES)
        self.check_users("held")
        assert self.committed() == 0
        self.roll(RULES_VERSION)
        self.start_agent()
        self.check_users("risen")
        assert 0 < self.committed() <= 2 * 10 * 2.5
        self.take_steps()
        self.check_users("steps")
        Path("before.yaml").write_text(setup)
        run("apply before.yaml --all --prune --yes")
        self.read_bills("pruned")
        run("submit gpu=2 --type research --reservation open", "node uncordon gpu1 --gpu 0")
        assert self.is_card_granted()
        self.check_bills()


if __name__ == "__main__":
    upgrade = Upgrade(sys.argv[1])
    try:
        upgrade.main()
    finally:
        upgrade.stop_agent()
        upgrade.site.stop()
