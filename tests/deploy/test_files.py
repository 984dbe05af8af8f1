"""The alerts and dashboards in deploy/ are valid, current, tested and documented."""

import json
import re
import subprocess

import pytest
import yaml
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

from scripts import dashboards, grafana
from scripts.reference import DOCS
from tests.deploy.shipped_files import ALERTS, PROMETHEUS

each_dashboard = pytest.mark.parametrize("path", dashboards.generate(), ids=lambda path: path.stem)


@pytest.mark.parametrize(
    "arguments", ["check config --syntax-only prometheus.yml", "test rules alerts_test.yml"]
)
def test_promtool_passes(program, arguments):
    command = [program("promtool"), *arguments.split()]
    done = subprocess.run(command, cwd=PROMETHEUS, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_alert_is_tested_firing_and_not_firing():
    tests = yaml.safe_load((PROMETHEUS / "alerts_test.yml").read_text())["tests"]
    cases = [case for test in tests for case in test["alert_rule_test"]]
    covered = {(case["alertname"], bool(case["exp_alerts"])) for case in cases}
    assert covered == {(name, firing) for name in ALERTS for firing in (False, True)}


def test_every_alert_has_a_runbook_entry_with_its_severity():
    text = (DOCS / "guides/runbook.md").read_text()
    entries = dict(re.findall(r"^### (\w+)\n\n\*\*(\w+)\.\*\*", text, re.MULTILINE))
    assert entries == {name: rule["labels"]["severity"].title() for name, rule in ALERTS.items()}
    for name, rule in ALERTS.items():
        assert rule["annotations"]["runbook"] == f"docs/guides/runbook.md#{name.lower()}"


def test_the_dashboards_are_current():
    found = {path: path.read_text() for path in dashboards.DIRECTORY.iterdir()}
    assert found == dashboards.generate(), "run ./scripts/dashboards"


def leaves(value, path=()):
    if not isinstance(value, dict | list):
        return {} if value is None else {path: value}
    items = value.items() if isinstance(value, dict) else enumerate(value)
    return {at: leaf for key, each in items for at, leaf in leaves(each, (*path, key)).items()}


def unknown_keys(document):
    """Return the paths that do not survive a round trip through Grafana's generated models."""
    register_default_plugins()
    kept = leaves(json.loads(JSONEncoder().encode(Dashboard.from_json(document))))
    return [path for path, value in leaves(document).items() if kept.get(path) != value]


@each_dashboard
def test_grafanas_schema_knows_every_key(path):
    assert unknown_keys(json.loads(path.read_text())) == []


@pytest.mark.parametrize("key", ["refresh", "gridPos", "legendFormat", "colorMode", "fillOpacity"])
def test_the_schema_check_notices_a_misspelt_key(key):
    text = json.dumps(dashboards.capacity()).replace(f'"{key}"', '"misspelt"')
    assert any("misspelt" in path for path in unknown_keys(json.loads(text)))


@each_dashboard
def test_panels_fit_the_grid_without_overlapping(path):
    boxes = [panel["gridPos"] for panel in json.loads(path.read_text())["panels"]]
    cells = [
        (box["x"] + x, box["y"] + y)
        for box in boxes
        for x in range(box["w"])
        for y in range(box["h"])
    ]
    assert len(cells) == len(set(cells))
    assert max(x for x, _ in cells) < grafana.GRID_WIDTH
