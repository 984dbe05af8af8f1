"""Operators' scripts give the same results as in the two latest releases, apart from `DIFFERENCES`."""

import json
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.compat.user import WORKING_TREE, User
from tests.marks import release_source
from tools.support import releases

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.heavy]

VERSIONS = [WORKING_TREE, *list(releases.RELEASES)[-2:]]
RESULTS = {
    "retry_during_drain": "ran",
    "urgent_work_beside_a_limit": "ran",
    "rows_of_a_migration": ["ended", "live"],
    "appended_exports": "aligned",
    "deployer_applies_export": 0,
    "customers_share_a_process": ["served", "served"],
    "summarize_csv_files": {
        "history": [3, 3],
        "usage": ["speech", "vision"],
        "cost": ["speech", "vision"],
        "cost equals usage": True,
        "trends": 3,
        "efficiency": ["cpu", "memory"],
        "bottlenecks": {"speech": 1},
        "forecast": ["time", "kind", "mean", "lower", "upper", "capacity", "unit"],
        "audit": 2,
    },
}
REPEAT_AUDITED = {"summarize_csv_files": RESULTS["summarize_csv_files"] | {"audit": 3}}
"""Before 0.12.0, `set_quota` recorded unchanged limits too. The changelog has an upgrade step."""
DIFFERENCES = {
    "0.10.0": {
        "retry_during_drain": "Rejected",
        "urgent_work_beside_a_limit": "rejected",
        "rows_of_a_migration": ["ended", "ended", "live"],
        "appended_exports": "shifted",
        "deployer_applies_export": 5,
        "customers_share_a_process": ["refused", "refused"],
        "count_live_rows": ["live", "ended"],
        **REPEAT_AUDITED,
    },
    "0.11.0": REPEAT_AUDITED,
}
"""The results of each release that were wrong, or that have changed on purpose."""


@contextmanager
def running_cluster(version, directory):
    """Start a release's cluster in a directory, and yield a function that runs a script beside it."""
    source = releases.ROOT if version == WORKING_TREE else release_source(version)
    user = User(version, source, directory / "home", directory / "project")
    scripts = str(Path(__file__).with_name("operator_scripts.py"))
    try:
        user.command("up --detach --any-ports -n 1")
        yield lambda name: json.loads(user.python(scripts, name))
    finally:
        user.command("down")


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("name", RESULTS)
def test_script_gives_the_expected_result(name, version, tmp_path):
    with running_cluster(version, tmp_path) as run:
        assert run(name) == DIFFERENCES.get(version, {}).get(name, RESULTS[name])


@pytest.mark.parametrize("version", VERSIONS)
def test_allocation_from_before_an_upgrade_has_one_live_row(version, tmp_path):
    with running_cluster("0.9.0", tmp_path) as run:
        run("submit_before_upgrade")
    with running_cluster(version, tmp_path) as run:
        rows = run("count_live_rows")
    assert rows == DIFFERENCES.get(version, {}).get("count_live_rows", ["live"])
