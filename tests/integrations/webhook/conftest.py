import pytest

from raftalloc.integrations.webhook import exporter
from tests.integrations.webhook.chat import running_chat
from tests.server.support.workers import forked_workers  # noqa: F401 - autouse


@pytest.fixture
def chat(monkeypatch, tmp_path):
    monkeypatch.setattr(exporter, "POST_GAP_S", 0)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with running_chat() as running:
        yield running
