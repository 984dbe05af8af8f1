"""Run scenario files on the harness. As a program, print each scenario's digests."""

from itertools import groupby
from pathlib import Path

from raftalloc.core.codec import entries
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quantities import Vector, format_quantity
from raftalloc.core.query import views
from raftalloc.core.state.root import RULES_VERSION
from tests.core.support.harness import Harness
from tests.core.support.replay_log import replay
from tests.scenarios.language import (
    Labels,
    Line,
    format_call,
    format_event,
    format_outcome,
    parse_command,
    parse_line,
)
from tools.support.released_rules import required_rules

SCENARIOS = sorted(Path(__file__).parent.glob("*.txt"))


class Scenario:
    def __init__(self, **options) -> None:
        self.harness, self.labels = Harness(**options), Labels()
        self.state = self.harness.state

    def run(self, lines: list[Line]) -> list[str]:
        """Run one step and return its output."""
        output: list[str] = []
        for (at_ms, is_query), group in groupby(
            lines, key=lambda line: (line.at_ms, line.verb == "show")
        ):
            batch = list(group)
            output += map(self._show, batch) if is_query else self._apply(at_ms, batch)
        return output

    def _apply(self, at_ms: int, lines: list[Line]) -> list[str]:
        labels = self.labels
        envelopes = [parse_command(line, labels) for line in lines]
        needed = max(required_rules(each.command) for each in envelopes)
        if needed > self.state.rules_version:  # A leader never proposes such an entry.
            return [f"=> NEEDS RULES VERSION {needed}"]
        result = self.harness.apply(at_ms, envelopes)
        for line, outcome in zip(lines, result.outcomes, strict=True):
            if line.verb in ("allocate", "reserve", "session") and outcome.subject:
                labels.ids[line.name] = outcome.subject
            if line.verb == "migrate" and outcome.subject:
                labels.ids[f"{line.name}~"] = outcome.subject
                labels.agents[f"{line.name}~"] = labels.agent_of(line.name)
        labels.tokens |= {
            each.allocation_id: each.token for each in self.harness.last_events(Granted)
        }
        output = [text for record in result.events for text in format_event(record.event)]
        for line, outcome in zip(lines, result.outcomes, strict=True):
            output += format_call(outcome) if line.verb == "call" else format_outcome(outcome)
        return output

    def _show(self, line: Line) -> str:
        match [line.name, *line.words]:
            case ["node", node_id]:
                row = views.node(self.state, node_id)
                assert row is not None
                return f"{node_id}: used {_text(row.used)}, held {_text(row.held)}"
            case ["quota", name]:
                quota = views.quota(self.state, name)
                assert quota is not None
                return f"{name}: used {_text(quota.used)} of {_text(quota.effective_limits)}"
            case ["waiting"]:
                waiting = views.pending_requests(self.state)
                return "waiting: " + (
                    ", ".join(f"{w.request_id} (at {w.position})" for w in waiting) or "none"
                )
            case ["live"]:
                live = views.allocations(self.state)
                return "live: " + (
                    ", ".join(f"{a.allocation_id} on {a.node_id}" for a in live) or "none"
                )
        raise AssertionError(f"unknown query: {line.text!r}")


def _text(vector: Vector) -> str:
    return (
        " ".join(f"{kind}={format_quantity(kind, amount)}" for kind, amount in vector) or "nothing"
    )


def parse_steps(text: str) -> list[tuple[list[str], list[str], list[str]]]:
    """Split a file into (comments, commands, expected output)."""
    steps = []
    for block in text.strip().split("\n\n"):
        head, _, tail = (block + "\n").partition("----\n")
        comments = [line for line in head.splitlines() if line.startswith("#")]
        commands = [line for line in head.splitlines() if line and not line.startswith("#")]
        steps.append((comments, commands, tail.splitlines()))
    return steps


def play(text: str, rules: int = RULES_VERSION) -> str:
    """Return a scenario with its actual output in place of the expected output."""
    scenario = Scenario(rules=rules)
    blocks = []
    for comments, commands, _ in parse_steps(text):
        block = comments + commands
        if commands:
            block = [*block, "----", *scenario.run([parse_line(line) for line in commands])]
        blocks.append("\n".join(block))
    return "\n\n".join(blocks) + "\n"


def digests(text: str) -> str:
    """Return a scenario's hash chain and the digest of its final state."""
    scenario = Scenario(replicas=None)
    for _, commands, _ in parse_steps(text):
        scenario.run([parse_line(line) for line in commands])
    return " ".join(replay([entries.encode_entry(each) for each in scenario.harness.entries]))


def main() -> None:
    for path in SCENARIOS:
        print(path.stem, digests(path.read_text(encoding="utf-8")))


if __name__ == "__main__":
    main()
