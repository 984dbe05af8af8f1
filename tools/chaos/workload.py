"""All clients of a chaos run: their principals, their tasks and the order in which they start.

- Agents (`--agents`, default 40; 10 in a soak): The demo's jobs, under a principal that is bound to their
  quota.
- Probes: 20 small allocations a second, with up to 40 in flight.
- Readers: Linearizable reads, sent straight to each replica.
- Watchers: All events, one agent's, two event types, and a tenant's own grants.
- Two rate limiters: As many calls as a shared limit admits.
- Scenarios (`tools/chaos/scenarios.py`): Resizing, migration, preemption, short waits, batches, gangs,
  every kind of reservation, pool moves, autoscaling, node maintenance, budgets, permits, tokens, the audit
  trail, analytics, past states and simulations.

Every scenario must complete at least once.
"""

import asyncio
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import access_pb2
from raftalloc.cli.commands.demo.workload import agent_ids
from raftalloc.cli.local_cluster import GroupError
from raftalloc.client.client import Client
from raftalloc.core.model.cluster.access import BUILT_IN_ROLES, NON_PREEMPTIBLE
from raftalloc.core.state.root import RULES_VERSION
from tools.chaos import load
from tools.chaos.load import Agents
from tools.chaos.observers import TENANT, Observers
from tools.chaos.polling import lasting_problem
from tools.chaos.report import Violation
from tools.chaos.scenarios import AGENT, OUTSIDER, PAUSE_SECONDS, Scenarios

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from tools.chaos.calls import Calls
    from tools.chaos.cluster import ChaosCluster
    from tools.chaos.plan import Plan

FIRST_GRANTS: Final = 20
SOAK_STRETCH: Final = 10
"""Some scenarios turn the fast path off while they run, and two cores cannot sustain a soak without it."""
_FLEET: Final = "fleet"
_SCOPES: Final = {_FLEET: "compliance", TENANT: TENANT}


class Workload:
    """Starts with plain allocation. `enable_features` adds the rest."""

    def __init__(self, plan: Plan, cluster: ChaosCluster, calls: Calls) -> None:
        """Create the clients. Each prefers another replica, so that followers serve watches too."""
        self.calls = calls
        self.has_newest_rules = not plan.upgrades
        self._plan, self._cluster = plan, cluster
        endpoints = cluster.endpoints
        self.admin = Client(endpoints, tls=cluster.tls)
        self.fleet = Client(endpoints[1:] + endpoints[:1], tls=cluster.credentials(_FLEET))
        self._tenant = Client(endpoints[::-1], tls=cluster.credentials(TENANT))
        self.agents = Agents(calls, self.fleet)
        self.observers = Observers(calls, cluster)
        self.scenarios = Scenarios(
            calls,
            cluster,
            self.observers,
            admin=self.admin,
            tenant=self._tenant,
            outsider=self.fleet,
            seed=plan.seed,
        )
        self._callers: list[asyncio.Task[None]] = []
        self._watchers: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Start the agents, readers and watchers, and wait for the first grants."""
        plan = self._plan
        await load.register(self.calls, self.admin, plan.nodes)
        await self._bind_principals()
        for row, agent_id in enumerate(agent_ids(plan.agents)):
            self.spawn(self.agents.work(agent_id, plan.seed * 1_000_003 + row))
        self.spawn(self.agents.probe_steadily())
        for name in self._cluster.replica_ids:
            self.spawn(self.observers.read(name))
        # The rate of a soak is beyond one Python process that parses every event.
        for name in ("probes", "queue") if plan.soak_seconds else ("all", "probes", "queue"):
            self._watch(name, self.admin)
        await self._require(lambda: self.calls.grants >= FIRST_GRANTS, lambda: "no grants")

    async def await_newest_rules(self) -> None:
        """Wait for the rules to rise to the newest, on which every scenario must complete again."""
        if problem := await lasting_problem(self._describe_old_rules):
            raise GroupError(f"the rules did not rise: {problem}")
        self.has_newest_rules = True
        self.scenarios.passes.clear()

    async def enable_features(self) -> None:
        """Start the scenarios."""
        if self._plan.scenarios:
            await self.scenarios.prepare()
            self._watch(TENANT, self._tenant)
            for name in PAUSE_SECONDS:
                self.spawn(
                    self.scenarios.repeat(name, SOAK_STRETCH if self._plan.soak_seconds else 1)
                )
            self.spawn(self.scenarios.call_provider(self._tenant, AGENT))
            self.spawn(self.scenarios.call_provider(self.fleet, OUTSIDER))

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a caller until the workload finishes."""
        self._callers.append(asyncio.create_task(coroutine))

    def check(self) -> None:
        """Raise the error of a task that has ended, which is a bug in the client or in the harness."""
        for task in (*self._callers, *self._watchers):
            if task.done():
                task.result()

    async def finish(self) -> None:
        """Let every scenario complete once, stop the callers, and wait for the watches to catch up."""
        scenarios, progress = self.scenarios, self.observers.progress
        if self._plan.scenarios:
            await self._require(
                lambda: len(+scenarios.passes) == len(PAUSE_SECONDS),
                lambda: "; ".join(
                    f"scenario {name} never completed: {scenarios.stopped.get(name, 'it hangs')}"
                    for name in PAUSE_SECONDS
                    if not scenarios.passes[name]
                ),
            )
        await _cancel(self._callers)
        target_index = self.calls.floor
        await self._require(
            lambda: min(progress.values()) >= target_index,
            lambda: f"the watches did not reach index {target_index}: {progress}",
        )
        await _cancel(self._watchers)

    async def close(self) -> None:
        """Stop every task and close the clients."""
        await _cancel(self._callers)
        await _cancel(self._watchers)
        for client in (self.admin, self.fleet, self._tenant):
            await client.close()

    async def _bind_principals(self) -> None:
        make = self.calls.make
        # Standing reservations need more than the role `agent`.
        role = access_pb2.Role(
            name="booker", permissions=[*BUILT_IN_ROLES["agent"], NON_PREEMPTIBLE]
        )
        await make(self.admin.access.set_role, access_pb2.SetRoleRequest(role=role))
        for principal, quota in _SCOPES.items():
            binding = access_pb2.Binding(
                principal=principal, role=role.name, quota=quota, max_priority="PRIORITY_CRITICAL"
            )
            await make(self.admin.access.bind, access_pb2.BindRequest(binding=binding))
        await make(
            self.admin.access.set_default_role, access_pb2.SetDefaultRoleRequest(role="none")
        )

    def _watch(self, name: str, client: Client) -> None:
        self._watchers.append(asyncio.create_task(self.observers.watch(name, client)))

    async def _describe_old_rules(self) -> str:
        version = (await self.admin.admin.status()).rules_version
        return "" if version == RULES_VERSION else f"the cluster is on version {version}"

    async def _require(self, condition: Callable[[], bool], describe: Callable[[], str]) -> None:
        async def find() -> str:
            self.check()
            return "" if condition() else describe()

        if problem := await lasting_problem(find):
            self.calls.violations.append(Violation("liveness", "", 0, problem))


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    cancelled = tasks.copy()
    tasks.clear()
    for task in cancelled:
        task.cancel()
    await asyncio.gather(*cancelled, return_exceptions=True)
