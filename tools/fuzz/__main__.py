"""Run each target under atheris in a process of its own, and report the inputs that fail.

The targets are the decoders, and atheris needs x86-64 Linux. An input fails if it raises an
undeclared error or takes too much time or memory. Add each finding to
`tests/tools/fuzz/test_decoders.py`.
"""

import argparse
import importlib
import io
import os
import random
import re
import sys
import tempfile
from contextlib import redirect_stderr
from pathlib import Path

import atheris

SECONDS_PER_INPUT = 10
MEMORY_MB = 2048
INPUT_BYTES = 32_768
OUTPUT = Path("local/fuzz")


def load_targets():
    # atheris logs a line for each module.
    with redirect_stderr(io.StringIO()), atheris.instrument_imports(include=["raftalloc"]):
        return importlib.import_module("tools.fuzz.registry").TARGETS


def fuzz(name, target, seconds):
    """Never returns: libFuzzer exits the process."""
    from tools.fuzz.mutation import mutate

    def mutate_input(data, size_max, seed):
        rng = random.Random(seed)
        changed = mutate(data, rng) if rng.random() < 0.6 else atheris.Mutate(data, size_max)
        return changed[:size_max]

    corpus = OUTPUT / name
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds()):
        (corpus / f"seed-{number}").write_bytes(seed)
    options = {
        "max_total_time": seconds, "timeout": SECONDS_PER_INPUT, "rss_limit_mb": MEMORY_MB,
        "max_len": INPUT_BYTES, "artifact_prefix": f"{OUTPUT / name}-", "print_final_stats": 1,
    }  # fmt: skip
    flags = [f"-{key}={value}" for key, value in options.items()]
    atheris.Setup([name, str(corpus), *flags], target.run, custom_mutator=mutate_input)
    atheris.Fuzz()


def fuzz_in_child(name, target, seconds):
    """Return whether the target passed. Forking saves instrumenting the package again."""
    with tempfile.TemporaryDirectory() as scratch, tempfile.TemporaryFile() as log:
        if not (pid := os.fork()):
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
            tempfile.tempdir = scratch
            fuzz(name, target, seconds)
        _, status = os.waitpid(pid, 0)
        log.seek(0)
        text = log.read().decode(errors="replace")
    stats = dict(re.findall(r"stat::(\w+): +(\d+)", text))
    inputs, memory = stats.get("number_of_executed_units", "?"), stats.get("peak_rss_mb", "?")
    print(
        f"{name:<20} {'FAILED' if status else 'ok':<6} {inputs:>9} inputs {memory:>5} MB",
        flush=True,
    )
    if status:
        print(
            *(line[:200] for line in text.splitlines()[-40:] if line[:1] != "#"),
            sep="\n",
            flush=True,
        )
    return not status


def main():
    parser = argparse.ArgumentParser(prog="scripts/fuzz", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="TARGET", help="default: all")
    parser.add_argument("--seconds", type=int, default=60, help="per target (default: 60)")
    arguments = parser.parse_args()
    if arguments.seconds < 1:
        parser.error("--seconds must be at least 1")
    targets = load_targets()
    if unknown := sorted(set(arguments.names) - set(targets)):
        parser.error(f"unknown target {unknown[0]}; use {', '.join(targets)}")
    results = [
        fuzz_in_child(name, targets[name], arguments.seconds) for name in arguments.names or targets
    ]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
