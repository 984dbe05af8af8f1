"""A team reads its balance through the proxy while the cluster still runs release 0.6.0."""

import pytest

from raftalloc.cli.local_cluster import LocalCluster
from tests.integrations.proxy.support import TOKENS, balance, thousand_tokens
from tests.marks import release_source

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

RELEASE = "0.6.0"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, on_loop):
    directory = tmp_path_factory.mktemp("cluster")
    cluster = LocalCluster.create(directory, replicas=1, any_ports=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(release_source(RELEASE)))
        patch.chdir(directory)  # `python -m` searches the working directory first.
        cluster.start()
    try:
        assert on_loop(cluster.status(on_loop(cluster.wait_leader()))).rules_version == 6
        yield cluster
    finally:
        on_loop(cluster.stop())


def test_balance_has_the_budgets_of_the_team_and_its_parent(team, manager, provider):
    manager.set_quota("department", {}, budgets=TOKENS, workflow_budgets={"tokens": 5000})
    team.set_quota(parent="department", budgets={"tokens": "3000/30d"})
    provider.script = thousand_tokens
    team.call()
    shown = balance(team)
    left = [(each["quota"], each["left"]) for each in shown["budgets"]]
    assert left == [(team.name, 2000), ("department", 9000), ("department", 4000)]
    assert not shown["other_budgets_may_apply"]
