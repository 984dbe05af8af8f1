"""Repeated write conflicts back off and are reported."""

from unittest.mock import AsyncMock

import pytest

from raftalloc.integrations.export import runner

CURRENT = runner.Progress(1, is_current=True)


@pytest.mark.parametrize(
    ("excess", "statuses", "delays"),
    [
        (0, ["current"], []),
        (9, ["current", "retrying", "current"], [0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5]),
    ],
)
def test_only_repeated_conflicts_back_off_and_are_reported(run, excess, statuses, delays):
    exporter, sleep, reports = AsyncMock(), AsyncMock(), []
    conflicts = [runner.CONFLICT] * (runner.QUIET_CONFLICTS + excess)
    exporter.step.side_effect = [CURRENT, *conflicts, CURRENT, EOFError]

    async def scenario():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(runner.asyncio, "sleep", sleep)
            with pytest.raises(EOFError):
                await runner.follow(exporter, 1, reports.append)

    run(scenario())
    assert [report.status for report in reports] == statuses
    assert [call.args[0] for call in sleep.call_args_list] == [1, *delays, 1]
