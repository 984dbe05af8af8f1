"""Extract the examples from the documentation."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
README = ROOT / "README.md"
CONCEPTS = ROOT / "docs/concepts"


def read(path):
    return path.read_text(encoding="utf-8")


def code_blocks(path, language):
    return re.findall(rf"```{language}\n(.*?)```", read(path), re.DOTALL)


def find_example(path, language, text):
    """Return the page's only code block that contains `text`."""
    blocks = [block for block in code_blocks(path, language) if text in block]
    assert len(blocks) == 1, f"{len(blocks)} {language} examples in {path.name} contain {text!r}"
    return blocks[0]
