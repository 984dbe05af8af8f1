"""Initial settings on a cluster that still uses older rules."""

from unittest.mock import Mock

import pytest

from raftalloc.core.model.commands import SetQueue
from raftalloc.service.leader import proposer
from tests.service.support.fakes import Replica, node


@pytest.mark.parametrize(
    ("rules", "threshold", "ignored"), [(1, 0, ["cpu_threshold"]), (2, 80, [])]
)
def test_only_newer_settings_are_dropped_with_a_warning(
    run, monkeypatch, rules, threshold, ignored
):
    logger = Mock()
    monkeypatch.setattr(proposer, "logger", logger)

    async def scenario():
        initial = [SetQueue(initial=True, depth=7, cpu_threshold=80)]
        replica = await Replica(initial=initial, initial_rules=rules).open()
        await replica.submit(node())
        settings = replica.engine.state.queue.settings
        await replica.close()
        assert (settings.depth, settings.cpu_threshold) == (7, threshold)

    run(scenario())
    assert [call.kwargs["settings"] for call in logger.warning.call_args_list] == ignored
