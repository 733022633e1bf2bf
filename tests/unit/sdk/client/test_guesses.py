"""Calls that users guess: `connect()` without arguments, and the method names of other stores."""

import re
from pathlib import Path
from unittest.mock import Mock

import pytest

import lastgood
from lastgood.client.guesses import SPACE_GUESSES, STORE_GUESSES


@pytest.fixture
def environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret\n")
    monkeypatch.setenv("LASTGOOD_ENDPOINTS", "127.0.0.1:7801,127.0.0.1:7802")
    monkeypatch.setenv("LASTGOOD_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("LASTGOOD_CACERT", "ca.pem")


def settings_of(store: lastgood.Store) -> tuple[int, str | None, str | None]:
    return len(store.endpoints.urls), store._credentials._current_token(), store._trust.cafile


@pytest.mark.usefixtures("environment")
def test_environment_is_read_only_without_endpoints() -> None:
    assert settings_of(lastgood.connect()) == (2, "secret", "ca.pem")
    assert settings_of(lastgood.connect(token="own", cafile="own.pem")) == (2, "own", "own.pem")
    assert settings_of(lastgood.connect("127.0.0.1:7803")) == (1, None, None)


def test_connect_needs_endpoints_from_somewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LASTGOOD_ENDPOINTS", raising=False)
    for connect in (lastgood.connect, lastgood.sync.connect):
        with pytest.raises(ValueError, match="set LASTGOOD_ENDPOINTS"):
            connect()


@pytest.mark.parametrize(
    ("owner", "guess", "spelling"),
    [
        (lastgood.Store, "list", "states(prefix)"),
        (lastgood.sync.Store, "status", "cluster()"),
        (lastgood.Space, "get", "load()"),
        (lastgood.sync.Space, "history", "log(path)"),
        (lastgood.sync.Store, "rollback_dry_run", "rollback(..., dry_run=True)"),
    ],
)
def test_guessed_method_names_the_right_one(owner: type, guess: str, spelling: str) -> None:
    with pytest.raises(AttributeError, match=re.escape(f"has no attribute {guess!r}; use {spelling}")):
        getattr(object.__new__(owner), guess)
    assert guess not in dir(object.__new__(owner))


async def test_rollback_explains_a_positional_argument() -> None:
    with pytest.raises(TypeError, match=r"names=\['room-1'\] for that space, or prefix='room-1' for all"):
        await lastgood.connect("127.0.0.1:7801").rollback("room-1", to="good")


@pytest.mark.parametrize(("owner", "guesses"), [(lastgood.Store, STORE_GUESSES), (lastgood.Space, SPACE_GUESSES)])
def test_hints_name_methods_that_exist(owner: type, guesses: dict[str, str]) -> None:
    assert [name for names in guesses.values() for name in names.split() if hasattr(owner, name)] == []
    for method in re.findall(r"(\w+)\(", " ".join(guesses)):
        assert hasattr(lastgood.sync.Store, method) or hasattr(lastgood.sync.Space, method), method


@pytest.mark.parametrize("owner", [lastgood.Store, lastgood.sync.Store])
def test_classes_have_no_guessed_method(owner: type) -> None:
    assert "status" not in dir(owner)
    with pytest.raises(AttributeError):
        Mock(spec=owner).load()


def test_internal_names_are_hidden_only_from_instances() -> None:
    store = lastgood.connect("127.0.0.1:7801")
    assert {"door", "tell_transfer"} <= {*dir(lastgood.Store)} - {*dir(store)}
    assert callable(store.tell_transfer)


def test_error_within_a_property_is_not_replaced() -> None:
    with pytest.raises(AttributeError, match="no attribute '_state_saver'"):
        _ = object.__new__(lastgood.Space).state_epoch


def test_repr_of_a_store_has_its_endpoints_but_no_token() -> None:
    expected = "Store http://127.0.0.1:7801,http://127.0.0.1:7802>"
    assert repr(lastgood.connect("127.0.0.1:7801,127.0.0.1:7802", token="secret")) == f"<lastgood.{expected}"
    with lastgood.sync.connect("127.0.0.1:7801,127.0.0.1:7802", token="secret") as store:
        assert repr(store) == f"<lastgood.sync.{expected}"
