"""Every released rules version decides exactly as its release did."""

import pytest

from tests.compat.decisions import first_difference, recorded_logs

SUBJECTS = sorted({name.rpartition("/")[0] for name in recorded_logs()})
QUICK_SUBJECTS = "/scenarios"


@pytest.mark.parametrize(
    "subject",
    [
        pytest.param(subject, marks=() if subject.endswith(QUICK_SUBJECTS) else pytest.mark.slow)
        for subject in SUBJECTS
    ],
)
def test_recorded_logs_produce_the_released_events(subject):
    names = [name for name in recorded_logs() if name.startswith(f"{subject}/")]
    assert list(filter(None, map(first_difference, names))) == []
