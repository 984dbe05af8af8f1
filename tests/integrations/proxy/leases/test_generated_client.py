"""A TypeScript client that is generated from the description."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SOURCE = Path(__file__).with_name("generated_client.ts")


def test_it_compiles_and_takes_a_lease_with_a_constraint(tenant, manager, program, tmp_path):
    def run(*command):
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    for zone in "eu", "us":
        manager.register_node(f"{zone}-1", {"cpu": 1}, attributes={"zone": zone, "generation": "3"})
    run(program("openapi-typescript"), f"{tenant.url}/-/openapi.json", "-o", "description.ts")
    shutil.copy(SOURCE, tmp_path)
    (tmp_path / "package.json").write_text('{"type": "module"}')
    (tmp_path / "node_modules").symlink_to(os.environ["NODE_PATH"])  # `import` ignores NODE_PATH.
    node = program("node")
    options = ["--strict", "--noEmit", "--module", "nodenext", "--types", "node"]
    run(node, "node_modules/typescript/bin/tsc", *options, SOURCE.name)
    assert run(node, SOURCE.name, tenant.url, tenant.token) == "eu-1\n"
    assert tenant.load() == (0, 0)
