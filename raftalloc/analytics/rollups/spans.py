"""Record when the time behind a count began, so that a report can spread the count over that time.

Lost work and reported use are a rate multiplied by a span, and are counted at the span's end. For the
spans that start in each quarter of an hour, `span_rate` sums the rates, and `span_delay` each rate
multiplied by its start's offset. The two give the part of the count that lies before any later time.
"""

from collections.abc import Mapping
from typing import Final

import numpy as np

from raftalloc.analytics.rollups.facts import Facts
from raftalloc.analytics.rollups.frames import AT, Array, Columns, Value, multiply, take
from raftalloc.analytics.rollups.measures import (
    BUCKET,
    MEASURE,
    MINUTE_MS,
    SIZE,
    SPAN_DELAY,
    SPAN_RATE,
    Measure,
)

SPAN_MS_MIN: Final = 2 * MINUTE_MS
"""Shorter spans stay at their end, so frequent reports add no rows."""
_BUCKET_MS: Final = 15 * MINUTE_MS


def count_span(
    facts: Facts, at_ms: int, measure: Measure, labels: Mapping[str, Value], rate: int, span_ms: int
) -> None:
    """Count a rate over the span that ends at `at_ms`."""
    facts.add(at_ms, measure, labels, rate * span_ms)
    if span_ms >= SPAN_MS_MIN:
        delay_ms = (at_ms - span_ms) % _BUCKET_MS
        span = {**labels, MEASURE: measure.name, BUCKET: at_ms - span_ms - delay_ms}
        facts.add(at_ms, SPAN_RATE, span, rate)
        facts.add(at_ms, SPAN_DELAY, span, rate * delay_ms)


def count_spans(facts: Facts, measure: Measure, rows: Columns, rates: Array, starts: Array) -> None:
    """Apply `count_span` to columns, without a size."""
    facts.add_columns(measure, rows, multiply(rates, rows[AT] - starts))
    is_long = rows[AT] - starts >= SPAN_MS_MIN
    names = facts.names
    spans = take(rows, is_long)
    rates = rates[is_long]
    starts = starts[is_long]
    spans[BUCKET] = names.encode((starts - starts % _BUCKET_MS).tolist())
    spans[MEASURE] = np.full(len(rates), names[measure.name])
    spans[SIZE] = np.full(len(rates), names[""])
    facts.add_columns(SPAN_RATE, spans, rates)
    facts.add_columns(SPAN_DELAY, spans, multiply(rates, starts % _BUCKET_MS))
