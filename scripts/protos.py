"""Generate raftalloc/api/v1 and the plain client stubs: `python -m scripts.protos OUT`.

Generated code runs on newer grpcio and protobuf, but not on older ones, so the generator is that of the
oldest supported grpcio. Its package requires an old protobuf too, although protoc does not use it. It is
therefore installed on first use, without dependencies, in a directory of its own.

The client also supports protobuf 5, whose generator wrote the same code except for its version checks.
Those are set back, and `scripts/check-install` runs the client on that version.
"""

import subprocess
import sys
import tempfile
from importlib.resources import files
from pathlib import Path

from scripts import stubs

GRPCIO_TOOLS = "1.75.1"
OLDEST_VERSION_CHECKS = {
    "Protobuf Python Version: 6.31.1": "Protobuf Python Version: 5.29.0",
    "Domain.PUBLIC,\n    6,\n    31,\n    1,": "Domain.PUBLIC,\n    5,\n    29,\n    0,",
}
ROOT = Path(__file__).resolve().parent.parent
PROTO_PATH = ROOT / "protos"


def install_generator() -> Path:
    """Install grpcio-tools inside the virtual environment if needed, and return its directory."""
    target = Path(sys.prefix, f"grpcio-tools-{GRPCIO_TOOLS}")
    if not target.exists():
        pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
        package = f"grpcio-tools=={GRPCIO_TOOLS}"
        subprocess.run([*pip, "install", "--no-deps", "--target", target, package], check=True)
    return target


def restore_version_checks(out: Path) -> None:
    """Make the generated modules accept the oldest supported protobuf."""
    for path in (out / "raftalloc/api/v1").glob("*_pb2*.py"):
        source = path.read_text(encoding="utf-8")
        for newer, oldest in OLDEST_VERSION_CHECKS.items():
            source = source.replace(newer, oldest)
        path.write_text(source, encoding="utf-8")


def generate(out: Path) -> int:
    """Compile every proto file into `out` and return protoc's exit code."""
    from grpc_tools import protoc  # type: ignore[import-untyped]  # ships no types

    out.mkdir(parents=True, exist_ok=True)
    protos = sorted(str(path.relative_to(PROTO_PATH)) for path in PROTO_PATH.rglob("*.proto"))
    arguments = [
        "protoc",
        f"--proto_path={PROTO_PATH}",
        f"--proto_path={files('grpc_tools') / '_proto'}",  # google/protobuf/descriptor.proto
        f"--python_out={out}",
        f"--grpc_python_out={out}",
        f"--mypy_out=quiet:{out}",
        f"--mypy_grpc_out=quiet:{out}",
        "--include_imports",
        "--include_source_info",
    ]
    with tempfile.NamedTemporaryFile() as descriptors:
        code: int = protoc.main([*arguments, f"--descriptor_set_out={descriptors.name}", *protos])
        if code == 0:
            restore_version_checks(out)
            target = out / "raftalloc/client/stubs/generated.py"
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(stubs.render(descriptors.read()), encoding="utf-8")
    return code


def main() -> int:
    """Generate into the directory named on the command line."""
    sys.path.insert(0, str(install_generator()))
    return generate(Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT)


if __name__ == "__main__":
    raise SystemExit(main())
