"""Runs third-party SQLite test suites on spaces. Every expected failure must be listed here with its reason.

Python and SQLAlchemy install their tests, and the other suites come from source distributions. Peewee's releases
contain no tests.
"""

import os
import re
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from typing import Final

import pytest

from lastgood_server.tools.local import LocalCluster
from tests import tars

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(1_800)]


def unexplained(found: str, pattern: str, reasons: dict[str, str]) -> list[str]:
    """What failed without a reason. `reasons`: regular expressions of names."""
    failed = sorted(set(re.findall(pattern, found, re.M)))
    return [
        name for name in failed if not any(re.search(known, name) for reason in reasons for known in reason.split())
    ]


def run(*command: object, folder: Path, **environment: str) -> str:
    done = subprocess.run(
        [sys.executable, "-W", "ignore", *map(str, command)],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(folder), **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    return done.stdout


# ------------------------------------------------------------ Python
PYTHON: Final = {
    r"\.OpenTests\. test_failed_open test_error_code_on_exception bad_reinit ctx_mgr_rollback_if": "needs files",
    r"SerializeTests test_shared_cache_deprecated": "NotSupportedError, which says why",
    r"connection_call disallow_instantiation large_sql surrogates destructor_via_gc": "no compiled statements to hold",
    r"Uninitialised constructor_call_check limits too_large too_much error_on_create exception_in_step": "other words",
    r"blob_seek_error blob_[gs]et_\w+_error mutating_list cursor_init fake_cursor": "another kind of refusal",
    r"win_\w+_finalize aggr_exception_in_finalize": "what fails in `finalize` is an error of the statement",
    r"TransactionTests\.test_(locking|raise_timeout)": "of two connections of one thread, the first to commit counts",
    r"modifying_progress": "a copy is of one moment",
    r"test_trace_expanded_sql": "inside `with db:` the transaction begins before a change of the schema",
    r"optimized_unicode": "gone since Python 3.12",
}


def test_python_suite_has_only_expected_failures(running: LocalCluster, tmp_path: Path) -> None:
    pytest.importorskip("test.test_sqlite3", reason="this Python comes without its own tests")
    found = run(Path(__file__).parents[1] / "sqlite_python.py", folder=tmp_path, SPACES=running.endpoints[0])
    assert int(re.findall(r"^ran (\d+)", found, re.M)[0]) > 400, found
    assert unexplained(found, r"^FAILED (\S+)", PYTHON) == []


# ------------------------------------------------------------ SQLAlchemy
SQLALCHEMY: Final = {
    r"get_(multi_)?(foreign_keys|unique_\w+|pk_constraint|view_names) ReflectionTest\S+metadata": "as on a file",
}
SUITE: Final = {
    "conftest.py": """
        import pytest
        pytest.register_assert_rewrite("sqlalchemy.testing.assertions")
        from sqlalchemy.testing.plugin.pytestplugin import *
        from sqlalchemy.dialects.sqlite import provision
    """,
    "test_suite.py": "from sqlalchemy.testing.suite import *",
    # What the dialect can do, as SQLAlchemy asks its authors to say. A transaction changes one space, so one schema.
    "needs.py": """
        from sqlalchemy.testing import exclusions
        from sqlalchemy.testing.requirements import SuiteRequirements
        class Needs(SuiteRequirements):
            schemas = exclusions.closed()
            parens_in_union_contained_select_w_limit_offset = exclusions.closed()
            parens_in_union_contained_select_wo_limit_offset = exclusions.closed()
            temp_table_names = reflect_table_options = exclusions.open()
    """,
    "setup.cfg": """
        [sqla_testing]
        requirement_cls=needs:Needs
        profile_file=profiles.txt
    """,
}


def test_sqlalchemy_suite_has_only_expected_failures(running: LocalCluster, tmp_path: Path) -> None:
    for name, text in SUITE.items():
        (tmp_path / name).write_text(re.sub(r"^ {8}", "", text, flags=re.M))
    url = running.endpoints[0].replace("http", "sqlite+lastgood")
    options = ("-q", "-p", "no:lastgood", "-p", "no:cacheprovider", "--tb=no", "--dburi", f"{url}/suite.db")
    found = run("-m", "pytest", "test_suite.py", *options, folder=tmp_path)
    assert int(re.findall(r"(\d+) passed", found)[0]) > 600, found
    assert unexplained(found, r"^(?:FAILED|ERROR) (\S+)", SQLALCHEMY) == []


# ------------------------------------------------------------ Django
DJANGO: Final = {
    r"test_custom_test_name": "wants the name of a test's database alone, where ours has the nodes too",
    r"test_setup_worker_connection_respects": "expects a worker to copy a file into memory; ours uses a cloned space",
}
SETTINGS: Final = """
DATABASES = {{
    name: {{"ENGINE": "lastgood.sqlite.django", "HOST": "{host}", "NAME": name}} for name in ("default", "other")
}}
SECRET_KEY = "tests"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
USE_TZ = False
"""


def source(name: str, folder: Path, release: str | None = None) -> Path:
    """Unpacked, of the release that is installed, or another one."""
    wanted = f"{name}=={release or version(name)}"
    command = ("-m", "pip", "download", "--no-deps", "--no-binary", ":all:", "--no-build-isolation", wanted)
    found = run(*command, folder=folder)
    packed = next(folder.glob("*.tar.gz"), None)
    if packed is None:
        pytest.skip(f"{wanted} can't be fetched, so its tests of the backend were not run: {found[-200:]}")
    tars.unpack(packed, folder)
    return folder / packed.name.removesuffix(".tar.gz")


@pytest.mark.parametrize(
    ("release", "parts", "least"),
    [
        pytest.param(None, ("backends", "transactions", "schema", "migrations"), 1000),
        ("5.2.20", ("transactions",), 50),
    ],
)
def test_django_suite_has_only_expected_failures(
    running: LocalCluster, tmp_path: Path, release: str | None, parts: tuple[str, ...], least: int
) -> None:
    pytest.importorskip("django")
    tests = source("Django", tmp_path, release) / "tests"
    (tests / "space.py").write_text(SETTINGS.format(host=",".join(running.endpoints)))
    paths = f"{tests}{os.pathsep}{tests.parent}"
    found = run("runtests.py", "--settings=space", "--parallel=1", *parts, folder=tests, PYTHONPATH=paths)
    assert int(re.findall(r"^Ran (\d+) tests", found, re.M)[0]) > least, found
    assert unexplained(found, r"^(?:FAIL|ERROR): \w+ \((\S+)\)", DJANGO) == [], found


# ------------------------------------------------------------ programs that use `sqlite3`
ALEMBIC: Final = {
    r"RunHookTest::test_module": "needs black",
}
SQLITE_UTILS: Final = {
    r"::test_attach": "attaches a file: here it would be a space of that name",
    r"create_database file_bytes record_is_equivalent": "reads or copies the bytes of the file",
    r"_wal test_wal\.py query_\w*pragma": "`journal_mode` has no effect",
    r"batch_size ascii_locale": "a process of its own, which opens the file",
    r"integer_overflow": "other words",
}

NEEDS: Final = ("click-default-group==1.2.4", "sqlite-fts4==1.0.3", "tabulate==0.10.0")


def on_spaces(folder: Path, running: LocalCluster, *, beside: str = "") -> str:
    """Its tests find our module where they import `sqlite3` (sqlite_spaces.py)."""
    paths = os.pathsep.join([str(folder), str(Path(__file__).parents[1]), beside])
    options = ("-q", "-p", "sqlite_spaces", "-p", "no:lastgood", "-p", "no:cacheprovider", "--tb=no")
    # CI: hypothesis then draws the same examples each time, and bounds no example's time.
    return run("-m", "pytest", "tests", *options, folder=folder, PYTHONPATH=paths, SPACES=running.endpoints[0], CI="1")


def test_alembic_suite_has_only_expected_failures(running: LocalCluster, tmp_path: Path) -> None:
    pytest.importorskip("alembic")
    found = on_spaces(source("alembic", tmp_path), running)
    assert int(re.findall(r"(\d+) passed", found)[0]) > 1900, found
    assert unexplained(found, r"^(?:FAILED|ERROR) (\S+)", ALEMBIC) == []


def test_sqlite_utils_suite_has_only_expected_failures(running: LocalCluster, tmp_path: Path) -> None:
    folder, needs = source("sqlite-utils", tmp_path, "4.4"), tmp_path / "needs"
    said = run("-m", "pip", "install", "--no-deps", "--target", needs, "sqlite-utils==4.4", *NEEDS, folder=tmp_path)
    if not needs.exists():
        pytest.skip(f"what sqlite-utils needs can't be fetched, so its tests were not run: {said[-200:]}")
    found = on_spaces(folder, running, beside=str(needs))
    assert int(re.findall(r"(\d+) passed", found)[0]) > 1800, found
    assert unexplained(found, r"^(?:FAILED|ERROR) (\S+)", SQLITE_UTILS) == []
