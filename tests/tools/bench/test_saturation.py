"""A benchmark reports a peak only with the resource that was saturated."""

import pytest

from tools.bench.busy.saturation import Utilization


@pytest.mark.parametrize(
    ("utilization", "name"),
    [
        (Utilization(leader=0.98, machine=0.8, generator=0.6), "peak_leader_saturated"),
        (Utilization(leader=0.6, machine=0.97, generator=0.6), "peak_machine_saturated"),
        (Utilization(leader=0.85, machine=0.92, generator=0.99), "no_peak_generator_saturated"),
        (Utilization(leader=0.7, machine=0.65, generator=0.6), "no_peak_cpu_unsaturated"),
    ],
)
def test_rate_is_named_after_its_limit(utilization, name):
    assert utilization.name_limit(400).keys() == {name, "machine_cpu"}
