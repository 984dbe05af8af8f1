"""The replay report and its SVG chart."""

import json
import xml.etree.ElementTree as ET
from typing import Any

from raftalloc.analytics.tally import Tally
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.events import EventRecord, Granted, NodeRegistered, Refused
from raftalloc.replay.chart import render_svg
from raftalloc.replay.report import RunInfo, build_report

LEADING_KEYS = [
    "policy",
    "placed",
    "rejected",
    "preempted",
    "waits_s",
    "utilisation",
    "gpu_allocated_percent",
    "allocations_per_s",
    "lost",
]


def run_info(**overrides):
    defaults: dict[str, Any] = {
        "mode": "embedded",
        "policy": "best_fit",
        "speed": 1.0,
        "nodes": 1,
        "rows": 4,
        "submitted": 10,
        "skipped": {},
        "acknowledged": 1,
        "lost": 0,
        "wall_s": 0.5,
        "trace_s": 2.0,
    }
    return RunInfo(**(defaults | overrides))


def tally_with(*, devices):
    tally = Tally()
    capacity = (("cpu", 2000), ("gpu", 3000)) if devices else (("cpu", 2000),)
    node = NodeRegistered("n1", False, capacity, ("T4",) * (3 if devices else 0), (), True)
    demand = (("cpu", 1000), ("gpu", 2000)) if devices else (("cpu", 1000),)
    grant = Granted(
        1, 1, "a", "a", "w", "local", CRITICAL, demand, "n1", ("n1",), (), 1, 0, 0, 0, 0, 1500
    )
    tally.add(0, [EventRecord(node, 0)])
    tally.add(
        0, [EventRecord(grant, 0), EventRecord(Refused("UNSATISFIABLE", "", "cpu", ()), 1)], [1, 4]
    )
    tally.add(2000, [])
    return tally


def test_report_is_json_with_stable_leading_keys():
    report = build_report(tally_with(devices=True), run_info())
    assert list(report)[: len(LEADING_KEYS)] == LEADING_KEYS
    assert json.loads(json.dumps(report)) == report


def test_the_figures_follow_from_the_events():
    report = build_report(tally_with(devices=True), run_info())
    assert (report["placed"], report["rejected"], report["waiting"]) == (1, {"UNSATISFIABLE": 4}, 5)
    assert report["waits_s"] == {"CRITICAL": {"p50": 1.5, "p90": 1.5, "p99": 1.5}}
    assert report["utilisation"] == {"cpu": 0.5, "gpu": 0.6667}
    assert (report["gpu_allocated_percent"], report["allocations_per_s"]) == (66.67, 2.0)


def test_live_times_are_scaled_to_trace_time():
    report = build_report(tally_with(devices=True), run_info(speed=60.0))
    assert report["waits_s"] == {"CRITICAL": {"p50": 90.0, "p90": 90.0, "p99": 90.0}}
    series: Any = report["utilisation_over_time"]
    assert series["step_s"] * len(series["kinds"]["cpu"]) == 120.0


def test_gpu_share_is_none_without_gpus():
    report = build_report(tally_with(devices=False), run_info(wall_s=0.0))
    assert (report["gpu_allocated_percent"], report["allocations_per_s"]) == (None, 0.0)


def test_empty_replay_has_a_report():
    report = build_report(Tally(), run_info(submitted=0, rows=0))
    assert (report["placed"], report["waits_s"], report["utilisation"]) == (0, {}, {})


def test_chart_has_a_line_for_each_kind():
    chart = render_svg("<trace> & co", 60.0, {"cpu": [0.0, 0.5, 1.0], "gpu": [0.25, 1.5, -1.0]})
    root = ET.fromstring(chart)
    lines = root.findall("{http://www.w3.org/2000/svg}polyline")
    texts = [text.text for text in root.iter("{http://www.w3.org/2000/svg}text")]
    assert len(lines) == 2
    assert {"<trace> & co", "cpu", "gpu", "100 %", "3 min"} <= set(texts)
    heights = [float(point.split(",")[1]) for point in lines[1].get("points", "").split()]
    assert max(heights) <= 226.0
    assert min(heights) >= 34.0


def test_chart_scales_its_axis_to_low_utilization():
    chart = render_svg("idle", 86_400.0, {"cpu": [0.009] * 75 + [0.011] * 75})
    root = ET.fromstring(chart)
    texts = [text.text for text in root.iter("{http://www.w3.org/2000/svg}text")]
    assert {"0 %", "0.5 %", "2 %", "0 d", "20 d", "140 d"} <= set(texts)
    line = root.find("{http://www.w3.org/2000/svg}polyline")
    assert line is not None
    heights = {point.split(",")[1] for point in line.get("points", "").split()}
    assert heights == {"139.6", "120.4"}


def test_empty_chart_is_valid_svg():
    assert ET.fromstring(render_svg("none", 0.0, {"cpu": []})).tag.endswith("svg")
