"""The controller's start-up with GPUs from ResourceSlices, against GPUs from a device plugin."""

import time
import uuid

from raftalloc.core.fastpath.kernel import KERNEL
from tools.bench.peers.kube_scheduler import create_all
from tools.bench.registry import Bench
from tools.bench.support.harness import BenchCluster
from tools.support.kubernetes import devices
from tools.support.kubernetes.deployment import deployment
from tools.support.kubernetes.plane import INSTALL, control_plane, missing_programs, node_body

NAME = "kubernetes-gpus"
NODES = 1_000
GPUS_PER_NODE = 8
MODEL = "NVIDIA-A100-SXM4-40GB"


def _add_plugin_nodes(plane, names):
    labels = {"nvidia.com/gpu.product": MODEL}
    nodes = [node_body(name, labels=labels, gpu=GPUS_PER_NODE) for name in names]
    create_all(plane, "api/v1/nodes", nodes)


def _add_slice_nodes(plane, names):
    # NVIDIA's driver publishes about this many attributes that the controller does not use.
    unused = {f"other{number}": str(uuid.UUID(int=number)) for number in range(8)}
    cards = [devices.gpu(MODEL, **unused)] * GPUS_PER_NODE
    plane.create(devices.CLASSES, devices.nvidia_class("gpu"))
    create_all(plane, "api/v1/nodes", map(node_body, names))
    create_all(plane, devices.SLICES, [devices.slice_body(name, cards) for name in names])


def _time_start(directory, add_nodes, names):
    with control_plane(controller_manager=False) as plane, deployment(directory) as system:
        add_nodes(plane, names)
        system.run(BenchCluster(system.cluster, leader="").start_rollups())
        started = time.perf_counter()
        system.start_controller(plane.kubeconfig)
        seconds = time.perf_counter() - started
        registered = sum(len(node.devices) for node in system.nodes().values())
        assert registered == len(names) * GPUS_PER_NODE, f"{registered} GPUs are registered"
        return seconds


def measure(context):
    assert not missing_programs(), f"no control plane on PATH; install with `{INSTALL}`"
    KERNEL.load()  # Otherwise the replicas might compile it during the measurement.
    names = [f"node-{number}" for number in range(NODES // (20 if context.quick else 1))]
    for run in range(context.runs):
        for source, add_nodes in {"plugin": _add_plugin_nodes, "slices": _add_slice_nodes}.items():
            seconds = _time_start(context.directory / f"{NAME}-{source}-{run}", add_nodes, names)
            context.figures.add(NAME, f"ready_with_{source}", seconds, "s")


def relate(figures):
    name = "kubernetes-gpus: time until ready, slices / device plugin (target at most 1.5)"
    figures.relate(name, (NAME, "ready_with_slices"), [(NAME, "ready_with_plugin", 1)])


BENCH = Bench(NAME, "the controller's start-up on 1,000 nodes of 8 GPUs", measure, relate)
