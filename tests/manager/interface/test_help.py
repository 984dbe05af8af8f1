"""`help` shows a newcomer an example, the main methods and the arguments of `acquire`."""

import inspect
import pydoc
import re
import textwrap
from unittest.mock import create_autospec

import pytest

import raftalloc
from raftalloc import Client, ResourceManager, SyncResourceManager
from raftalloc.client.stubs.base import Service
from raftalloc.core.model.quantities import BASE_KINDS
from raftalloc.integrations import llm
from raftalloc.manager.acquire_options import AcquireOptions, build_message

each_manager = pytest.mark.parametrize("cls", [ResourceManager, SyncResourceManager])


def keyword_defaults(method):
    parameters = inspect.signature(method).parameters.values()
    return {each.name: each.default for each in parameters if each.kind is each.KEYWORD_ONLY}


def list_public_objects():
    exported = [getattr(module, name) for module in (raftalloc, llm) for name in module.__all__]
    stubs = (each for each in vars(Client(["127.0.0.1:1"])).values() if isinstance(each, Service))
    candidates = [*exported, *map(type, stubs)]
    return [each for each in candidates if inspect.isclass(each) or inspect.isfunction(each)]


@pytest.mark.parametrize("public", list_public_objects(), ids=lambda each: each.__name__)
def test_help_and_signature_work_on_every_public_method(public):
    """`inspect.signature` raises NameError for an unquoted type that is imported only for checking."""
    assert public.__name__ in pydoc.render_doc(public)
    members = inspect.getmembers(public, lambda each: hasattr(each, "__code__"))
    for name, method in [("", public)] if inspect.isfunction(public) else members:
        is_constructor = name == "__init__" and public in (
            ResourceManager,
            SyncResourceManager,
            Client,
        )
        if is_constructor or name.endswith(("enter__", "exit__")) or not name.startswith("_"):
            assert isinstance(inspect.signature(method), inspect.Signature)


def test_package_example_gets_a_grant_without_a_cluster(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    example = re.search(r"Example:\n((?: .*\n|\n)+)", raftalloc.__doc__)[1]
    exec(textwrap.dedent(example), {})
    assert capsys.readouterr().out.startswith("holding one core of ")


@each_manager
def test_docstring_names_five_existing_methods(cls):
    names = re.findall(r"(?m)^- `([a-z_]+)`", inspect.getdoc(cls))
    assert len(names) == 5
    assert set(names) <= set(dir(cls))


@each_manager
def test_signature_of_acquire_names_every_option(cls):
    options = AcquireOptions.__optional_keys__.difference(BASE_KINDS)
    assert keyword_defaults(cls.acquire).keys() == {"agent_id", "on_notice", *options}


@each_manager
def test_passing_the_shown_defaults_equals_omitting_them(cls):
    defaults = keyword_defaults(cls.acquire)
    assert build_message({"cpu": 1}, defaults) == build_message({"cpu": 1}, {})


@each_manager
def test_mock_of_acquire_accepts_amounts_and_options(cls):
    manager = create_autospec(cls, instance=True)
    manager.acquire({"gpu": 1}, cpu=2, licenses=1, wait=True)
    manager.acquire.assert_called_once_with(resources={"gpu": 1}, cpu=2, licenses=1, wait=True)
