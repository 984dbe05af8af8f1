"""The result of one seed."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class Verdict:
    """`oracle` names the violated property, and is empty if the run passed."""

    seed: int
    oracle: str = ""
    timeline: list[str] = field(default_factory=list)
    simulated_seconds: float = 0.0
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    trace: int = 0
