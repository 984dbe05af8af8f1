"""Build the JSON of a Grafana dashboard from rows of panels."""

from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

Json = dict[str, Any]

SCHEMA_VERSION: Final = 39
GRID_WIDTH: Final = 24
_DATASOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_HEIGHTS: Final = {"stat": 4, "bargauge": 8, "timeseries": 8}
_LAST_VALUE: Final = {"reduceOptions": {"calcs": ["lastNotNull"], "values": False}}
_OPTIONS: Final[Mapping[str, Json]] = {
    "stat": {**_LAST_VALUE, "colorMode": "value", "graphMode": "none"},
    "bargauge": {**_LAST_VALUE, "orientation": "horizontal", "displayMode": "basic"},
    "timeseries": {
        "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True, "calcs": []},
        "tooltip": {"mode": "multi", "sort": "desc"},
    },
}


@dataclass(frozen=True, slots=True)
class Panel:
    """A panel whose `queries` map legends to PromQL.

    Attributes:
        colors: The color of the lowest values, then alternating thresholds and colors.
        empty: The text to show if there is no series.
        is_signed: Whether the axis extends below zero.
    """

    title: str
    description: str
    queries: Mapping[str, str]
    unit: str = "short"
    type: str = "timeseries"
    colors: Sequence[str | float] = ("text",)
    empty: str = "None"
    is_signed: bool = False


def dashboard(
    name: str,
    description: str,
    variables: Mapping[str, str],
    sections: Mapping[str, Sequence[Sequence[Panel]]],
    job_metric: str = "raftalloc_replica_info",
) -> Json:
    """Lay out titled sections of rows. `variables` maps labels to a metric that has them."""
    panels, ids, top = [], count(1), 0
    for title, rows in sections.items():
        position = {"x": 0, "y": top, "w": GRID_WIDTH, "h": 1}
        header = {"type": "row", "id": next(ids), "title": title, "collapsed": False, "panels": []}
        panels.append({**header, "gridPos": position})
        top += 1
        for row in rows:
            width, height = GRID_WIDTH // len(row), max(_HEIGHTS[panel.type] for panel in row)
            for column, panel in enumerate(row):
                position = {"x": column * width, "y": top, "w": width, "h": height}
                panels.append({"id": next(ids), **_panel(panel), "gridPos": position})
            top += height
    source = {"type": "datasource", "name": "datasource", "label": "Data source"}
    filters = [
        _variable(label, f'{metric}{{job="$job"}}')
        | {"multi": True, "includeAll": True, "allValue": ".*"}
        | {"current": {"text": "All", "value": "$__all"}}
        for label, metric in variables.items()
    ]
    return {
        "uid": f"raftalloc-{name.lower().replace(' ', '-')}",
        "title": f"raftalloc / {name}",
        "description": description,
        "tags": ["raftalloc"],
        "schemaVersion": SCHEMA_VERSION,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "links": [
            {
                "type": "dashboards",
                "title": "raftalloc",
                "tags": ["raftalloc"],
                "includeVars": True,
                "keepTime": True,
                "asDropdown": False,
                "targetBlank": False,
                "icon": "dashboard",
                "tooltip": "",
            }
        ],
        "templating": {
            "list": [
                {**source, "query": "prometheus"},
                _variable("job", job_metric) | {"label": "Cluster"},
                *filters,
            ]
        },
        "panels": panels,
    }


def _variable(label: str, selector: str) -> Json:
    return {
        "type": "query",
        "name": label,
        "label": label.capitalize(),
        "datasource": _DATASOURCE,
        "query": f"label_values({selector}, {label})",
        "refresh": 2,  # Whenever the time range changes.
        "sort": 1,
    }


def _panel(panel: Panel) -> Json:
    is_graph = panel.type == "timeseries"
    defaults: Json = {"unit": panel.unit, "min": 0, "noValue": panel.empty}
    if panel.is_signed:
        del defaults["min"]
    if is_graph:
        defaults["color"] = {"mode": "palette-classic"}
        defaults["custom"] = {"fillOpacity": 10, "showPoints": "never"}
    else:
        starts, colors = [None, *panel.colors[1::2]], panel.colors[::2]
        steps = [{"value": at, "color": color} for at, color in zip(starts, colors, strict=True)]
        defaults["color"] = {"mode": "thresholds"}
        defaults["thresholds"] = {"mode": "absolute", "steps": steps}
    if panel.type == "bargauge" and panel.unit == "percentunit":
        defaults["max"] = 1
    return {
        "type": panel.type,
        "title": panel.title,
        "description": panel.description,
        "datasource": _DATASOURCE,
        "targets": [
            {
                "refId": chr(ord("A") + number),
                "expr": query,
                "legendFormat": legend,
                "instant": not is_graph,
                "range": is_graph,
            }
            for number, (legend, query) in enumerate(panel.queries.items())
        ],
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": _OPTIONS[panel.type],
    }
