"""The bodies of posts."""

import json
import re

import pytest

from raftalloc.integrations.webhook.alerts import node_lost
from raftalloc.integrations.webhook.messages import compose


@pytest.mark.parametrize(
    "name", ["<!channel>", "` @channel `", "a\n@here", "<https://a.example|b> &amp;", "\u202e*a*"]
)
def test_name_stays_text(name):
    (body,) = map(json.loads, compose("local", [node_lost(0, name)]))
    assert re.fullmatch(r"Node `([^`<>&\n\u202e]|&amp;|&lt;|&gt;)+` is lost\.", body["text"])
    assert list(body) == ["text", "alerts"]
    assert body["alerts"][0]["node_id"] == name


@pytest.mark.parametrize(("count", "messages"), [(0, 0), (1_000, 1), (5_000, 2)])
def test_burst_is_summarized_and_keeps_every_alert(count, messages):
    names = [f"node-{number}" for number in range(count)]
    bodies = list(compose("local", [node_lost(0, name) for name in names]))
    assert len(bodies) == messages
    assert all(len(body.encode()) < 300_000 for body in bodies)
    posted = []
    for body in map(json.loads, bodies):
        *lines, last = body["text"].splitlines()
        total = len(body["alerts"])
        assert len(body["text"]) < 4_000
        assert last == f"Alerts not shown: {total - len(lines)} of {total}."
        posted += [alert["node_id"] for alert in body["alerts"]]
    assert posted == names
