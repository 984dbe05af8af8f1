"""The histogram without locks exports what the library's does."""

import pytest
from prometheus_client import CollectorRegistry, Histogram

from raftalloc.telemetry.histograms import LoopHistogram

BUCKETS = (0.0005, 1, 2.5, 1_000_000)


def exported(collector):
    (family,) = collector.collect()
    samples = [sample for sample in family.samples if not sample.name.endswith("_created")]
    return family.name, family.type, family.documentation, samples


@pytest.mark.parametrize("labels", [(), ("method",)])
def test_samples_match_the_library(labels):
    ours = LoopHistogram("wait_seconds", "Waits.", BUCKETS, labels)
    theirs = Histogram(
        "wait_seconds", "Waits.", labels, buckets=BUCKETS, registry=CollectorRegistry()
    )
    assert exported(ours) == exported(theirs)
    for number, value in enumerate((0, *BUCKETS, 0.7, 2.6, 2_000_000)):
        values = [f"m{number % 2}" for _ in labels]
        ours.labels(*values).observe(value)
        (theirs.labels(*values) if labels else theirs).observe(value)
        assert exported(ours) == exported(theirs)
