"""Assemble node discovery and pod scheduling, and report on their health."""

from collections import Counter
from typing import TYPE_CHECKING

from raftalloc.errors import ConfigError
from raftalloc.integrations.kubernetes.apiserver.api import Resource
from raftalloc.integrations.kubernetes.apiserver.events import Recorder
from raftalloc.integrations.kubernetes.caches.view import View
from raftalloc.integrations.kubernetes.model.naming import cluster_name
from raftalloc.integrations.kubernetes.runtime.controller import run_components
from raftalloc.integrations.kubernetes.scheduling.discovery import NodeDiscovery
from raftalloc.integrations.kubernetes.scheduling.misplaced_labels import MisplacedLabels
from raftalloc.integrations.kubernetes.scheduling.scheduler import PodScheduler
from raftalloc.telemetry.controller_metrics import ControllerSample
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.client.client import Client
    from raftalloc.integrations.kubernetes.apiserver.api import Api
    from raftalloc.integrations.kubernetes.model.pods import Pod

_log = get_logger(__name__)


async def identify_cluster(api: Api) -> str:
    """Return the Kubernetes cluster's name, which keeps its nodes and pods apart from another's."""
    # Kubernetes has no cluster ID. The UID of this namespace lasts as long as the cluster.
    namespace = await api.get(Resource("api/v1", "namespaces").path(name="kube-system"))
    if namespace is None:
        raise ConfigError(f"{api.server} has no namespace kube-system; check the kubeconfig")
    return cluster_name(namespace["metadata"]["uid"])


class Scheduling:
    """The component for nodes and pods.

    `bind_timeout` is the seconds that kube-scheduler has to bind an ungated pod, and `ready_timeout` the
    seconds that a Job's bound pods have to become ready. `headroom` is the total amounts, by kind, that
    pods may hold while they wait for an autoscaler to add a node.
    """

    def __init__(
        self,
        client: Client,
        api: Api,
        recorder: Recorder,
        cluster: str,
        *,
        bind_timeout: float,
        ready_timeout: float,
        headroom: Mapping[str, int],
    ) -> None:
        # The view holds the caches that both parts read. Pods wait until the nodes are registered.
        self.view = View(client, api, cluster)
        self._recorder = recorder
        self._discovery = NodeDiscovery(self.view)
        self._scheduler = PodScheduler(
            self.view,
            recorder,
            self._discovery,
            bind_timeout=bind_timeout,
            ready_timeout=ready_timeout,
            headroom=headroom,
        )
        self._labels = MisplacedLabels(api, recorder)

    async def run(self) -> None:
        _log.info("controller started", server=self.view.api.server, cluster=self.view.cluster)
        await run_components([self.view, self._discovery, self._scheduler, self._labels])

    def problem(self) -> str:
        """Return the reason why pods cannot be scheduled now, or ""."""
        starting = "" if self._discovery.settled.is_set() else "nodes are being registered"
        return self.view.problem or starting

    def sample(self) -> ControllerSample:
        """Return the current values of the controller's metrics."""
        view = self.view
        scheduler = self._scheduler
        queues = (self._discovery.queue, *scheduler.queues, self._recorder.queue)
        # An unmanaged pod matters only once it uses a node.
        stages = Counter(
            _stage(pod)
            for pod in view.pods.items.values()
            if (pod.node or pod.is_managed) and not pod.has_succeeded
        )
        return ControllerSample(
            is_ready=not self.problem(),
            nodes=len(view.nodes.items),
            pods=stages,
            actions=scheduler.actions,
            queue_depths={queue.name: len(queue) for queue in queues},
            errors={queue.name: queue.errors for queue in queues},
            # How often each cache has listed all of its objects.
            lists={"nodes": view.nodes.lists, "pods": view.pods.lists},
        )


def _stage(pod: Pod) -> str:
    """Return a pod's metric label. A pod is "binding" from ungating until it has a node."""
    if pod.gated:
        return "gated"
    if not pod.node:
        return "binding"
    return "bound" if pod.is_managed else "unmanaged"
