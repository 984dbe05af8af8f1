"""The state machine's cost per grant while a queue waits for one of the `SHORTAGES`.

Each release and each request is a log entry of its own. Run as a module, it prints one JSON object per
shortage.
"""

import argparse
import gc
import json
import random  # noqa: TID251 - seeded
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from itertools import count
from typing import Any, Final
from unittest import mock

from raftalloc.core.scheduler import feasibility
from raftalloc.core.state.root import RULES_VERSION
from tools.bench.busy.shortages import SHORTAGES, UNRELATED
from tools.bench.busy.simulated import background
from tools.bench.busy.simulated.driver import BATCH, Driver
from tools.bench.busy.workload import WAIT_MS, Task

RELEASES: Final = 300
WAITING_PER_TEAM: Final = 10
_UNRELATED_TASKS: Final = 200


@dataclass(frozen=True, slots=True)
class GrantCosts:
    """The result of a run. Only `ms_per_grant` depends on the machine."""

    grants: int
    competing_grants: int
    ms_per_grant: float
    attempts_per_grant: float
    """The calls of `feasibility.try_start`, which checks quotas and searches for a placement."""
    digest: str
    """A hash of all events, including those of the set-up."""


class ShortageQueue:
    """A fleet with free capacity and running tasks, where `depth` requests wait for a shortage."""

    def __init__(
        self,
        shortage: str,
        depth: int,
        *,
        rules: int = RULES_VERSION,
        seed: int = 1,
        running: int = 0,
        victims: int = 0,
    ) -> None:
        """`running` allocations and requeued `victims` of other kinds are in the `background`."""
        self._shortage = SHORTAGES[shortage]
        self._teams = max(1, depth // WAITING_PER_TEAM)
        self._rng = random.Random(seed)
        self._numbers = count()
        self._attempts = 0

        snapshot = background.snapshot_with_running(running, self._teams, rules) if running else b""
        self.driver = Driver(rules, snapshot)
        self.driver.configure(*self._shortage.setup_steps(self._teams))
        if victims:
            background.requeue_victims(self.driver, victims)
        self._depth = depth + self.driver.waiting
        self.driver.submit(*(self._draw_competing(wait_ms=0) for _ in range(BATCH)))
        self.driver.submit(*(self._draw_unrelated() for _ in range(_UNRELATED_TASKS)))
        while (missing := self._depth - self.driver.waiting) > 0:
            self.driver.submit(*(self._draw_competing() for _ in range(min(missing, BATCH))))
        self.driver.stagger_ends(self._rng)

    def run(self, releases: int) -> GrantCosts:
        """Release the tasks that end first. Replace each unrelated one, and keep the queue's depth."""
        driver = self.driver
        grants_before = driver.grants
        seconds_before = driver.seconds
        competing = 0
        with self._counting_attempts():
            for _ in range(releases):
                if driver.release_next().workflow_id.startswith(UNRELATED):
                    driver.submit(self._draw_unrelated())
                while driver.waiting < self._depth:
                    driver.submit(self._draw_competing())
                    competing += 1  # The depth is constant, so each stands for one grant.
        grants = driver.grants - grants_before
        return GrantCosts(
            grants=grants,
            competing_grants=competing,
            ms_per_grant=1_000 * (driver.seconds - seconds_before) / grants,
            attempts_per_grant=self._attempts / grants,
            digest=driver.digest,
        )

    def _draw_unrelated(self) -> Task:
        return self._shortage.draw_unrelated(self._rng, self._teams, next(self._numbers))

    def _draw_competing(self, *, wait_ms: int = WAIT_MS) -> Task:
        number = next(self._numbers)
        return self._shortage.draw_competing(self._rng, self._teams, number, wait_ms=wait_ms)

    @contextmanager
    def _counting_attempts(self) -> Iterator[None]:
        """Count from zero the calls of `try_start`, in every module that has imported it."""
        try_start = feasibility.try_start

        def counted(*args: Any, **kwargs: Any) -> Any:
            self._attempts += 1
            return try_start(*args, **kwargs)

        self._attempts = 0
        with ExitStack() as patches:
            for name, module in sys.modules.copy().items():
                if name.startswith("raftalloc.") and vars(module).get("try_start") is try_start:
                    patches.enter_context(mock.patch.object(module, "try_start", counted))
            yield


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shortages", nargs="+", choices=SHORTAGES)
    parser.add_argument("--depth", type=int, default=100, help="waiting requests")
    parser.add_argument("--releases", type=int, default=RELEASES, help="measured releases")
    parser.add_argument("--rules", type=int, default=RULES_VERSION, help="rules version")
    parser.add_argument("--running", type=int, default=0, help="further running allocations")
    parser.add_argument("--victims", type=int, default=0, help="requeued victims")
    arguments = parser.parse_args()
    for shortage in arguments.shortages:
        queue = ShortageQueue(
            shortage,
            arguments.depth,
            rules=arguments.rules,
            running=arguments.running,
            victims=arguments.victims,
        )
        queue.run(arguments.releases // 5)  # Fill the caches.
        gc.freeze()
        sys.stdout.write(json.dumps(asdict(queue.run(arguments.releases))) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
