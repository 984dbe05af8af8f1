"""A job's row names its script, and none of its other arguments."""

import shlex

import pytest

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli.job.labels import add_job_labels, job_columns


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("python train.py --lr 0.1", "python train.py"),
        ("/usr/bin/python3.12 -u -W ignore ./train.py -m secret", "python3.12 train.py"),
        ("python -m lab.train secret", "python lab.train"),
        ("python -umlab.train", "python lab.train"),
        ("python -m key=1", "python"),
        ("python -m", "python"),
        ("python -c secret train.py", "python"),
        ("python - secret", "python"),
        ("python missing.py secret", "python"),
        pytest.param(f"python {'x' * 5000}", "python", id="long"),
        ("bash -euo pipefail job.sh secret", "bash job.sh"),
        ("bash -lc secret", "bash"),
        ("env KEY=1 nice python train.py", "env train.py"),
        ("uv run --env-file secret train.py", "uv train.py"),
        ("uv run notify -m secret", "uv"),
        ("torchrun --nproc-per-node 2 -m lab.train", "torchrun lab.train"),
        ("gzip secret", "gzip"),
        ("git commit -m secret", "git"),
    ],
)
def test_program_column(command, shown, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("train.py", "job.sh", "secret"):
        (tmp_path / name).touch()
    request = allocator_pb2.AllocateRequest()
    add_job_labels(request, shlex.split(command))
    assert job_columns([types_pb2.Allocation(labels=request.terms.labels)])["PROGRAM"] == [shown]
    assert request.terms.labels["run.program"] == shown.split()[0]
