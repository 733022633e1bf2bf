"""Process pools pickle the exceptions of their workers, and hang if one cannot be unpickled."""

import importlib
import inspect
import pickle
import pkgutil
from contextlib import suppress

import pytest

import lastgood


def exception_classes() -> list[type[BaseException]]:
    classes = set()
    for module in pkgutil.walk_packages(lastgood.__path__, "lastgood."):
        with suppress(ImportError):  # the module adapts an optional library
            members = inspect.getmembers(importlib.import_module(module.name), inspect.isclass)
            classes |= {cls for _, cls in members if issubclass(cls, BaseException) and cls.__module__ == module.name}
    return sorted(classes, key=repr)


def assert_survives_pickling(error: BaseException) -> None:
    error.add_note("a note")
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), copy.args, str(copy), vars(copy)) == (type(error), error.args, str(error), vars(error))


@pytest.mark.parametrize("cls", exception_classes(), ids=lambda cls: f"{cls.__module__}.{cls.__name__}")
def test_exception_survives_pickling(cls: type[BaseException]) -> None:
    parameters = inspect.signature(cls.__init__).parameters.values()
    keywords = {parameter.name: {"value": 7} for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY}
    if "code" in keywords:
        keywords["code"] = "conflict"
    arguments = ["detail"] if len(parameters) > 1 else []
    assert_survives_pickling(cls(*arguments, **keywords))


async def test_error_of_a_failed_guard_survives_pickling(room: lastgood.Space) -> None:
    with pytest.raises(lastgood.UpdateRolledBack) as raised:
        async with room.guard("v2", deadline_s=60) as update:
            await room.store.updates.abort(update.id)
    assert raised.value.update.state == "aborted"
    assert_survives_pickling(raised.value)


class Slow(lastgood.Unavailable, TimeoutError):
    """A program's own error, whose second base class has another layout."""


def test_subclass_of_a_program_survives_pickling() -> None:
    assert_survives_pickling(Slow("detail"))


def test_pickled_error_names_only_its_class_so_that_older_releases_can_load_it() -> None:
    assert pickle.dumps(lastgood.Unavailable("detail"), protocol=0).count(b"lastgood.errors") == 1


class DiskError(lastgood.LastgoodError, OSError):
    pass


def test_subclass_of_oserror_keeps_its_errno() -> None:
    assert pickle.loads(pickle.dumps(DiskError(2, "missing"))).errno == 2
