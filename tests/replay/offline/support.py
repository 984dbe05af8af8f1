"""Small tasks and fleets for offline replays."""

from raftalloc.core.model.commands import LOW
from raftalloc.replay.traces.fleet import NodeSpec
from raftalloc.replay.traces.tasks import Task

ONE_CORE = [NodeSpec("n1", (("cpu", 1000), ("memory", 1024)))]


def task(job_id="j", *, submit_s=0, duration_s=10, count=1, cpu=1000, **overrides):
    defaults = {
        "line": 2,
        "job_id": job_id,
        "user": "ann",
        "submit_ms": submit_s * 1000,
        "duration_ms": duration_s * 1000,
        "priority": LOW,
        "count": count,
        "demand": (("cpu", cpu),),
        "gpu_models": (),
    }
    return Task(**(defaults | overrides))


def waits_of(report):
    return [report["waits_s"]["LOW"][name] for name in ("p50", "p90", "p99")]
