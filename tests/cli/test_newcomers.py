"""The commands' first messages to a new user."""

from raftalloc.cli.output import Exit
from raftalloc.integrations.kubernetes.model.quantities import resource_kind


def test_explain_states_a_single_blocker_once(cli):
    cli("node register small licence=2")
    assert cli("explain licence=4", Exit.FAILURE).stdout.count("requested") == 1


def test_explain_says_one_core(cli):
    cli("node register small cpu=1 -a size=s")
    cli("node register tiny cpu=1 -a size=s")
    assert "1 cores" not in cli("explain cpu=2 -c size=s", Exit.FAILURE).stdout


def test_subtype_outside_a_limit_is_named_at_registration_and_in_quota_show(cli):
    warning = "the limit on disk does not cover disk.ssd"
    cli("quota set gap disk=100")
    assert warning in cli("node register fast disk=500 disk.ssd=5000").stderr
    assert warning in cli("quota show gap").stderr


def test_kinds_of_a_kubernetes_node_are_no_gap_in_a_limit(cli):
    names = ("cpu", "memory", "pods", "hugepages-2Mi", "nvidia.com/mig-1g.5gb", "rdma/hca")
    cli("node register worker " + " ".join(f"{resource_kind(name)}=8" for name in names))
    assert "does not cover" not in cli("quota set research cpu=2 memory=2").stderr
    cli("node register other cpu.arm=8")
    assert "does not cover cpu.arm;" in cli("quota show research").stderr


def test_rate_limit_for_a_pattern_warns(cli):
    assert "is not a pattern" in cli("limit set web requests=1/min --agent *").stderr


def test_submit_takes_gpu_memory_and_fractions(cli):
    cli("node register box --gpu T4 --gpu L4 -a gpu.memory_gb=8,16")
    assert "gpu=0.625" in cli("submit gpu=10Gi").stdout
    assert "gpu=0.333" in cli("submit gpu=1/3").stdout
