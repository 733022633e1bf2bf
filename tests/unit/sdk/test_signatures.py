"""Mocks, dependency injection and tracing call `inspect.signature`, which evaluates annotations."""

import inspect

import pytest

import lastgood
import lastgood.hotswap
import lastgood.routes
import lastgood.sqlite
import lastgood.sync


@pytest.mark.parametrize("module", [lastgood, lastgood.sync, lastgood.hotswap, lastgood.routes, lastgood.sqlite])
def test_signatures_of_the_public_interface_can_be_evaluated(module):
    values = [getattr(module, name) for name in dir(module) if not name.startswith("_")]
    classes = [value for value in values if inspect.isclass(value)]
    if module is lastgood:
        store = lastgood.connect("http://127.0.0.1:1")
        classes += [type(store.kv), type(store.updates), type(store.routes)]
    values += [
        member for cls in classes for name, member in inspect.getmembers(cls) if name == "__init__" or name[0] != "_"
    ]
    failures = set()
    for function in filter(inspect.isfunction, values):
        try:
            inspect.signature(function)
        except (NameError, TypeError) as error:
            failures.add(f"{function.__qualname__}: {error}")
    assert sorted(failures) == []
