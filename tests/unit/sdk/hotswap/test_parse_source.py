"""Parsing the rules of a hot update while other code uses the `ast` module."""

import ast

import pytest

from lastgood.hotswap.imports import parse_source


def fail_parsing(monkeypatch, failure_count):
    errors = [SystemError("AST constructor recursion depth mismatch")] * failure_count
    parse = ast.parse

    def parse_or_fail(text):
        if errors:
            raise errors.pop()
        return parse(text)

    monkeypatch.setattr(ast, "parse", parse_or_fail)


def test_parse_that_a_concurrent_parse_disturbs_is_repeated(monkeypatch):
    with monkeypatch.context() as patches:
        fail_parsing(patches, 2)
        module = parse_source(b"import rules")
    assert ast.unparse(module) == "import rules"


def test_persistent_error_of_the_interpreter_is_raised(monkeypatch):
    with pytest.raises(SystemError), monkeypatch.context() as patches:
        fail_parsing(patches, 100)
        parse_source(b"import rules")
