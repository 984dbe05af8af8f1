"""The runbook's entries, from the alerts and their `#|` comments."""

import re
from typing import TYPE_CHECKING, Final

import yaml

from scripts.reference import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator

ALERTS: Final = "deploy/prometheus/alerts.yml"
GROUP_TITLES: Final = {
    "raftalloc-cluster": "Cluster",
    "raftalloc-replicas": "Replicas",
    "raftalloc-capacity": "Capacity",
    "raftalloc-tenants": "Tenants",
    "raftalloc-proxy": "Proxy",
    "raftalloc-audit": "Audit and history",
    "raftalloc-time-and-recovery": "Time, stores and backups",
}


def advice_by_alert(source: str) -> dict[str, str]:
    """Return the Markdown in the `#|` comments that follow each alert's name."""
    _, *parts = re.split(r"(?m)^ *- alert: (\w+)$", source)
    advice = ("\n".join(re.findall(r"(?m)^ *#\| ?(.*)$", rule)) for rule in parts[1::2])
    return dict(zip(parts[::2], advice, strict=True))


def runbook_entries() -> Iterator[str]:
    """Yield a heading for each group of alerts, and an entry for each alert."""
    source = (ROOT / ALERTS).read_text("utf-8")
    advice = advice_by_alert(source)
    for group in yaml.safe_load(source)["groups"]:
        yield f"## {GROUP_TITLES[group['name']]}"
        for rule in group["rules"]:
            if name := rule.get("alert"):
                if not advice[name]:
                    raise SystemExit(f"docs: {name} has no `#|` comment in {ALERTS}")
                yield f"### {name}"
                yield f"**{rule['labels']['severity'].title()}.** {advice[name]}"
