"""The `[limits.*]` sections, which set a new cluster's initial quotas, and their error messages."""

from typing import TYPE_CHECKING

import pytest

from raftalloc.client.client import Client
from raftalloc.client.stubs.quotas import edit_quota
from raftalloc.config import load_config
from raftalloc.core.model.quotas.quota_spec import QuotaSpec
from raftalloc.core.query import views
from raftalloc.errors import ConfigError
from raftalloc.raft.transport.memory import LocalNetwork
from raftalloc.runtime.system import SystemClock
from raftalloc.server.embedded import LocalTransport
from raftalloc.server.wiring.bootstrap import initial_commands
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.replica import open_replica
from tests.core.support.commands import allocate, code_of, node, not_none
from tests.core.support.harness import Harness

if TYPE_CHECKING:
    from pathlib import Path

    from raftalloc.core.model.commands import ApplyQuotas

ONE_REPLICA = """\
[cluster]
id = "c"

[replicas.n1]
grpc = "127.0.0.1:1001"
raft = "127.0.0.1:1002"
http = "127.0.0.1:1003"
"""
LIMITS = """
[limits]
watchers = 7

[limits.global]
max_cpu_per_agent = 4
max_memory_per_agent = 1.5
max_concurrent_allocations = 3
max_cpu = 100
unknown_agent_types = "refuse"

[limits.teams.compliance]
max_allocations = 50
nominal = { cpu = 8, "api_quota.openai" = 1000 }
weight = 2

[limits.agent_types.auditor]
parent = "compliance"
max_cpu = 6
"max_disk.nvme" = 2
enforcement = "soft"
lending_limits = { cpu = 1 }
"""


def load_quotas(tmp_path: Path, text: str) -> ApplyQuotas | None:
    path = tmp_path / "cluster.toml"
    path.write_text(ONE_REPLICA + text)
    _, *quotas = initial_commands(load_config(path, {}))
    return quotas[0] if quotas else None


def test_every_section_becomes_a_quota(tmp_path):
    command = load_quotas(tmp_path, LIMITS)
    assert command is not None
    assert command.initial
    root, default, team, auditor = command.nodes
    per_agent = (("cpu", 4000), ("memory", 1536))
    assert (root.name, root.parent, root.limits) == ("root", "", (("cpu", 100_000),))
    assert root.allowance == QuotaSpec(agent_limits=per_agent, agent_allocations_max=3)
    assert (default.name, default.allowance) == ("default", QuotaSpec(refuse_unknown=True))
    assert (team.name, team.parent, team.weight) == ("compliance", "root", 2000)
    nominal = (("api_quota.openai", 1_000_000), ("cpu", 8000))
    assert team.allowance == QuotaSpec(nominal=nominal, allocations_max=50)
    assert (auditor.parent, auditor.limits) == ("compliance", (("cpu", 6000), ("disk.nvme", 2048)))
    assert auditor.allowance == QuotaSpec(lending=(("cpu", 1000),), soft=True)


def test_no_sections_give_no_quota_command(tmp_path):
    assert load_quotas(tmp_path, "[limits]\nwatchers = 7\n") is None
    (queue,) = initial_commands(load_config(tmp_path / "cluster.toml", {}))
    assert queue


def test_initial_quotas_are_enforced_and_applied_once(tmp_path):
    command = load_quotas(tmp_path, LIMITS)
    assert command is not None
    harness = Harness(oracle=True)
    harness.submit_at(1000, command, node("n1", cpu=64_000, memory=65_536))
    assert code_of(harness.submit_at(1001, allocate("unlisted", cpu=1000))) == "UNKNOWN_QUOTA"
    for at_ms in (1002, 1003, 1004):
        harness.submit_at(at_ms, allocate("auditor_1", agent_type="auditor", cpu=1000))
    rejected = harness.submit_at(1005, allocate("auditor_1", agent_type="auditor", cpu=1000))
    assert code_of(rejected) == "QUOTA_EXCEEDED"
    assert not_none(rejected.rejection).field == "agent_id.count"
    before = views.quotas(harness.state)
    harness.submit_at(1006, load_quotas(tmp_path, "[limits.global]\nmax_cpu = 1\n") or command)
    assert views.quotas(harness.state) == before, "existing quotas were overwritten"


ERRORS = {
    "[limits.globle]\nmax_cpu = 1": "FILE:8: limits.globle: unknown key; did you mean global?",
    "[limits.global]\nmax_cpus = 1": "FILE:9: limits.global.max_cpus: cpus is not a valid resource kind; did you",
    "[limits.global]\nmax_cpu = -1": "FILE:9: limits.global.max_cpu: -1 is too small; use 0 or more",
    "[limits.global]\nmax_cpu = 'x'": "FILE:9: limits.global.max_cpu: 'x' is not a decimal number",
    "[limits.global]\nmax_cpu = 1\nmax_memory_per_agent = -1": "FILE:10: limits.global.max_memory_per_agent:",
    "[limits.global]\nmax_allocations = 1.5": (
        "FILE:9: limits.global.max_allocations: 1.5 is not a valid allocation count"
    ),
    "[limits.global]\nfavour = 1": "FILE:9: limits.global.favour: is not a quota setting; use one of parent",
    "[limits.global]\nenforcement = 'firm'": "FILE:9: limits.global.enforcement: unknown value 'firm'; use one of",
    "[limits.global]\nunknown_agent_types = 'no'": "limits.global.unknown_agent_types: 'no' is not a valid choice",
    "[limits.global]\nborrowing_limits = {cpu = 1}": "limits.global.borrowing_limits: the root quota cannot borrow",
    "[limits.global]\nmax_cpu = 1\nlimits = {cpu = 2}": "FILE:10: limits.global.limits: sets limits a second time",
    "[limits.global]\nlimits = {cpu = 2}\nmax_cpu = 1": "FILE:10: limits.global.max_cpu: sets limits.cpu a second time",
    "[limits.global]\nmax_api_quota.openai = -1": "FILE:9: limits.global.max_api_quota.openai: -1 is too small",
    "[limits.agent_types]\na = 3": "FILE:9: limits.agent_types.a: is not a table",
    "[limits.agent_types.a]\nweight = 'heavy'": "FILE:9: limits.agent_types.a.weight:",
    "[limits.agent_types.a]\nnominal = 3": "FILE:9: limits.agent_types.a.nominal: must be a mapping",
    "[limits.agent_types.a]\nparent = 'b'": "FILE:9: limits.agent_types.a.parent: parent quota 'b' not found",
    "[limits.agent_types.a]\nparent = 'a'": "limits.agent_types.a.parent: the ancestors of a form a cycle",
    "[limits.teams.a]\nparent = 'b'\n[limits.teams.b]\nparent = 'a'": (
        "limits.teams.a.parent: the ancestors of a form a cycle"
    ),
    "[limits.teams.a]\n[limits.agent_types.a]": "limits.agent_types.a: is already defined in [limits.teams.a]",
    "[limits.agent_types.a]\nrefuse_unknown = true": "limits.agent_types.a.refuse_unknown: cannot be set on quota",
    '[limits.agent_types."a\\nb"]': "FILE:8: limits.agent_types",
}  # fmt: skip


@pytest.mark.parametrize("text", ERRORS)
def test_error_names_file_line_key_and_remedy(tmp_path, text):
    with pytest.raises(ConfigError) as caught:
        load_quotas(tmp_path, text)
    message = str(caught.value).replace(str(tmp_path / "cluster.toml"), "FILE")
    assert ERRORS[text] in message
    assert ";" in message


def test_too_deep_tree_is_rejected(tmp_path):
    levels = [f"[limits.teams.t{n}]\nparent = 't{n - 1}'\n" for n in range(1, 40)]
    with pytest.raises(ConfigError, match="levels"):
        load_quotas(tmp_path, "[limits.teams.t0]\n" + "".join(levels))


@pytest.mark.slow
def test_configuration_sets_quotas_only_on_the_first_start(tmp_path, run):
    async def limits_after_start(text: str, *, change: bool) -> dict[str, int]:
        path = tmp_path / "cluster.toml"
        path.write_text(ONE_REPLICA + '[tls]\nmode = "off"\n' + text)
        config = load_config(path, {})
        clock = SystemClock()
        running = await open_replica(
            config,
            "n1",
            ports=system_ports(clock=clock, net=LocalNetwork(clock)),
            directory=str(tmp_path / "data"),
            on_fatal=lambda error: None,
        )
        try:
            await running.wait_until_leader()
            async with Client(transport=LocalTransport(running.dispatcher)) as client:
                if change:
                    await edit_quota(client.quotas, "auditor", {"limits": {"cpu": 5}})
                known = await client.quotas.list_quotas()
                limits = {quota.agent_type: list(quota.kinds) for quota in known.quotas}
                return {name: kinds[0].limit for name, kinds in limits.items() if kinds}
        finally:
            await running.close()

    async def scenario():
        first = "[limits.agent_types.auditor]\nmax_cpu = 3\n"
        assert await limits_after_start(first, change=True) == {"auditor": 5000}
        other = "[limits.agent_types.auditor]\nmax_cpu = 9\n[limits.agent_types.b]\nmax_cpu = 1\n"
        assert await limits_after_start(other, change=False) == {"auditor": 5000}

    run(scenario())
