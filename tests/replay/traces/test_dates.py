"""A series or trace whose dates have one reading gives the result of ISO 8601 times."""

from datetime import UTC, datetime, timedelta

import pytest

from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.formats import read_trace
from raftalloc.replay.traces.series import HOURS_MAX, read_series

START = datetime(2026, 3, 11, tzinfo=UTC)
TRACE = "job_id,submit_time_s,duration_s,cpu_milli,memory_mib", 'j,"{}",1,1,1'
SERIES = "when,value", '"{}",1'


def write(tmp_path, layout, cells):
    header, row = layout
    path = tmp_path / "file.csv"
    path.write_text("\n".join([header, *map(row.format, cells)]))
    return str(path)


@pytest.mark.parametrize(
    "form",
    [
        "{0:%d.%m.%Y %H:%M:%S}",
        "{0:%d/%m/%Y %H:%M}",
        "{0.month}/{0.day}/{0.year} {0.hour}:00",
        "{0.month}/{0.day}/{0:%y %I:%M %p}",
        "{0:%d %b %Y %H:%M}",
        "{0:%B %d, %Y, %I:%M:%S %p}",
        "{0.year}/{0.month}/{0.day} {0.hour}:00",
        "{0:%Y-%m-%d %I:%M %p}",
    ],
)
def test_a_later_row_shows_the_order(tmp_path, form):
    times = [START + timedelta(hours=hour) for hour in range(60)]
    cells = list(map(form.format, times))
    tasks = read_trace(write(tmp_path, TRACE, cells), warn=pytest.fail)
    assert [task.submit_ms / 1000 for task in tasks] == [each.timestamp() for each in times]
    series = read_series(write(tmp_path, SERIES, cells), pytest.fail)
    assert (len(series.values), series.end_ms / 1000) == (60, times[-1].timestamp() + 3600)


@pytest.mark.parametrize(
    ("cells", "problem"),
    [
        (["04/03/2026", "05/03/2026"], "line 2.*could be 2026-03-04 or 2026-04-03: day and month"),
        (["13/03/2026", "03/14/2026"], "line 3.*in another order"),
        (["22/03/26", "23/03/26"], "day and year could be swapped"),
    ],
)
def test_dates_without_one_reading_are_refused(tmp_path, cells, problem):
    with pytest.raises(InvalidRequest, match=problem):
        read_series(write(tmp_path, SERIES, cells), pytest.fail)


def test_a_long_series_keeps_its_latest_three_years(tmp_path):
    days = [START + timedelta(days=day) for day in range(1500)]
    warnings = []
    series = read_series(
        write(tmp_path, SERIES, (f"{day:%d %b %Y}" for day in days)), warnings.append
    )
    assert (len(series.values), series.end_ms / 1000) == (HOURS_MAX, days[-1].timestamp() + 3600)
    assert "only the latest three" in warnings[0]
