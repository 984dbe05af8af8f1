"""The commands' first messages to a new user."""

from raftalloc.cli.output import Exit


def test_explain_states_a_single_blocker_once(cli):
    cli("node register small licence=2")
    assert cli("explain licence=4", Exit.FAILURE).stdout.count("requested") == 1


def test_explain_says_one_core(cli):
    cli("node register small cpu=1 -a size=s")
    cli("node register tiny cpu=1 -a size=s")
    assert "1 cores" not in cli("explain cpu=2 -c size=s", Exit.FAILURE).stdout


def test_limit_on_a_kind_covers_a_subtype_until_it_is_raised(cli):
    cli("quota set gap disk=100")
    cli("node register fast disk=500 disk.ssd=5000")
    assert "disk.*" in cli("submit disk.ssd=900 -a gap_1 --duration 1m", Exit.FAILURE).stderr
    cli("quota set gap disk=1000")
    cli("submit disk.ssd=900 -a gap_1 --duration 1m")


def test_rate_limit_for_a_pattern_warns(cli):
    assert "is not a pattern" in cli("limit set web requests=1/min --agent *").stderr


def test_submit_takes_gpu_memory_and_fractions(cli):
    cli("node register box --gpu T4 --gpu L4 -a gpu.memory_gb=8,16")
    assert "gpu=0.625" in cli("submit gpu=10Gi").stdout
    assert "gpu=0.333" in cli("submit gpu=1/3").stdout
