"""Extract the examples from the documentation."""

import re


def read(path):
    return path.read_text(encoding="utf-8")


def code_blocks(path, language):
    return re.findall(rf"```{language}\n(.*?)```", read(path), re.DOTALL)
