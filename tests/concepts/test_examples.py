"""Each **Example.** paragraph of a concept page is the docstring of the test that runs it."""

import ast
import re
from pathlib import Path

import pytest

from tests.doc_examples import CONCEPTS, read


def unwrap(text):
    return " ".join(text.split())


def docstrings_of_tests(module):
    statements = ast.parse(read(module)).body if module.exists() else []
    functions = [each for each in statements if isinstance(each, ast.FunctionDef)]
    docstrings = [ast.get_docstring(each) for each in functions if each.name.startswith("test_")]
    return [unwrap(text) for text in docstrings if text]


@pytest.mark.parametrize("page", sorted(CONCEPTS.glob("*.md")), ids=lambda page: page.stem)
def test_examples_match_their_tests(page):
    examples = re.findall(r"\*\*Example\.\*\* ((?:.+\n)+)", read(page))
    module = Path(__file__).with_name(f"test_{page.stem}.py")
    assert list(map(unwrap, examples)) == docstrings_of_tests(module)
