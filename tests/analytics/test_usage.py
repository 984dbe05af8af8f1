"""Fleet utilization: means, peaks and time series."""

from raftalloc.analytics.usage import Usage

CAPACITY = (("cpu", 4000), ("memory", 1024))


def idle_usage():
    usage = Usage()
    usage.advance(1000)
    usage.register("n1", CAPACITY)
    return usage


def test_mean_is_time_weighted():
    usage = idle_usage()
    usage.add_demand((("cpu", 4000),))
    usage.advance(1010)
    usage.add_demand((("cpu", 4000),), -1)
    usage.advance(1040)
    assert usage.mean_ppm("cpu") == 250_000
    assert usage.mean_ppm("memory") == 0


def test_series_continues_after_the_mean_is_frozen():
    usage = idle_usage()
    usage.add_demand((("cpu", 2000),))
    usage.advance(1010)
    usage.freeze_mean()
    usage.add_demand((("cpu", 2000),), -1)
    usage.advance(1020)
    assert usage.mean_ppm("cpu") == 500_000
    assert usage.series_ppm("cpu") == [500_000] * 10 + [0] * 10


def test_mean_over_zero_time_is_the_current_share():
    usage = idle_usage()
    usage.add_demand((("cpu", 1000),))
    usage.freeze_mean()
    usage.advance(9999)
    assert usage.mean_ppm("cpu") == 250_000


def test_the_peak_is_the_highest_share_not_the_highest_amount():
    usage = idle_usage()
    usage.add_demand((("cpu", 3000),))
    usage.update_peaks()
    usage.register("n2", (("cpu", 4000),))
    usage.add_demand((("cpu", 1000),))
    usage.update_peaks()
    assert usage.peak_ppm("cpu") == 750_000


def test_registration_replaces_a_nodes_capacity():
    usage = idle_usage()
    usage.register("n1", (("cpu", 8000),))
    assert dict(usage.capacity) == {"cpu": 8000, "memory": 0}
    assert usage.kinds() == ["cpu"]
    usage.register("n1", ())
    assert usage.kinds() == []


def test_shares_are_rounded_half_up():
    usage = Usage()
    usage.advance(0)
    usage.register("n1", (("cpu", 3),))
    usage.add_demand((("cpu", 2),))
    usage.advance(1)
    assert usage.mean_ppm("cpu") == 666_667


def test_series_is_empty_before_the_first_event():
    assert Usage().series_ppm("cpu") == []
