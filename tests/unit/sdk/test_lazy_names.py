"""`import lastgood` loads no client, yet every public name is available. Each program runs in a fresh interpreter."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest


def run(program: str, *arguments: str) -> None:
    command = [sys.executable, "-P", "-c", f"import lastgood, sys\n{dedent(program)}", *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(
    "first_use",
    [
        "lastgood.sync.connect, lastgood.memento.Kind, lastgood.routes.Router",
        "lastgood.errors.NotFound",
        "assert {'connect', 'sync', 'hotswap', 'errors'} <= set(dir(lastgood))",
        "from lastgood import *; connect, sync, hotswap, NotFound, RouteState",
    ],
)
def test_first_use_loads_every_name(first_use: str) -> None:
    run(f"""
        {first_use}
        assert set(lastgood.__all__) - set(vars(lastgood)) <= {{"hotswap"}}
        assert "numpy" not in sys.modules
    """)


def test_probing_for_a_private_name_loads_no_client() -> None:
    run("assert not hasattr(lastgood, '__wrapped__') and 'lastgood.client' not in sys.modules")


def test_patch_can_be_the_first_use() -> None:
    run("""
        from unittest import mock
        lastgood.url_check = "replaced"
        with mock.patch("lastgood.connect") as fake:
            assert lastgood.connect is fake
        assert (lastgood.connect.__name__, lastgood.url_check) == ("connect", "replaced")
    """)


@pytest.mark.parametrize("other_use", ["lastgood.connect", "import lastgood.sync", "import lastgood.memento"])
def test_threads_can_make_the_first_use_concurrently(other_use: str) -> None:
    run(
        """
        from concurrent.futures import ThreadPoolExecutor
        sys.setswitchinterval(1e-5)
        uses = ["lastgood.sync.connect", "lastgood.NotFound", "import lastgood.routes", sys.argv[1], sys.argv[1]]
        with ThreadPoolExecutor(len(uses)) as pool:
            list(pool.map(lambda use: exec(use, {"lastgood": lastgood}), uses))
        """,
        other_use,
    )


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_child_can_use_the_names_that_a_thread_of_its_parent_was_loading() -> None:
    run("""
        import os, signal, threading
        is_loading = threading.Event()
        sys.addaudithook(lambda event, details: event == "import" and details[0] == "aiohttp" and is_loading.set())
        threading.Thread(target=lambda: lastgood.connect).start()
        is_loading.wait()
        if os.fork() == 0:
            signal.alarm(100)
            lastgood.sync.connect
            os._exit(0)
        assert os.wait()[1] == 0
    """)
