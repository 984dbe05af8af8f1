"""Extract the examples from the documentation."""

import re
from pathlib import Path

CONCEPTS = Path(__file__).parents[1] / "docs/concepts"


def read(path):
    return path.read_text(encoding="utf-8")


def code_blocks(path, language):
    return re.findall(rf"```{language}\n(.*?)```", read(path), re.DOTALL)
