"""The startup of a node's process: garbage collection and file permission checks."""

import os
import signal
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from lastgood_server.cluster import node_main
from lastgood_server.cluster.telemetry.logs import format_error_for_user
from lastgood_server.cluster.telemetry.slow_start import SlowStartReporter


async def test_full_collection_runs_between_opening_and_listening(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """With 100,000 spaces, a collection blocks the node for two seconds. During `open`, it would run repeatedly."""
    steps: list[str] = []

    class Node:
        machine = SimpleNamespace()

        def __init__(self, *rest, **named) -> None:
            """Its order is what counts."""

        def open(self, on_opening) -> None:
            steps.append("opens")

        async def begin(self) -> None:
            steps.append("listens")
            signal.raise_signal(signal.SIGTERM)

        async def drain(self) -> None:
            steps.append("drains")

        async def stop(self) -> None:
            steps.append("stops")

        def reload_security(self) -> None:
            """Not asked for."""

    collector = SimpleNamespace(
        disable=lambda: steps.append("lets be"),
        collect=lambda: steps.append("collects"),
        freeze=lambda: steps.append("freezes"),
        set_threshold=lambda *a: None,
        enable=lambda: steps.append("looks again"),
    )
    monkeypatch.setattr(node_main, "NodeRuntime", Node)
    monkeypatch.setattr(node_main, "gc", collector)
    assert await node_main.run(SimpleNamespace(data=tmp_path), None, None, SlowStartReporter(str(tmp_path))) == 0
    begins = ["lets be", "opens", "collects", "freezes", "looks again"]
    assert steps == [*begins, "listens", "drains", "stops"]


@pytest.mark.skipif(os.getuid() != 0, reason="only root can be another user")
def test_access_check_names_an_inaccessible_file_and_its_owner():
    with tempfile.TemporaryDirectory() as parent:
        data = Path(parent, "data")
        heap = data / "heap"
        heap.mkdir(parents=True)
        (heap / "pages-4096").touch()
        (data / "lost+found").mkdir(0o700)  # of a volume: none of ours
        os.chmod(parent, 0o755)
        node_main.require_access(str(data))
        for path, enough in ((data, 0o777), (heap, 0o777), (heap / "pages-4096", 0o666)):
            what = "directory" if path.is_dir() else "file"
            wrong = (
                f"{path}: this {what} belongs to root, but the node runs as nobody, who lacks read and write permission"
            )
            assert as_another_user(str(data)) == wrong
            path.chmod(0o700)  # nothing in it can be seen any more
            assert as_another_user(str(data)) == wrong
            path.chmod(enough)
        assert as_another_user(str(data)) == ""
        os.chmod(parent, 0o700)
        assert as_another_user(str(data)).startswith(
            f"{parent}: this directory belongs to root, but the node runs as nobody"
        )


def as_another_user(data: str) -> str:
    """What a node of the user `nobody` says of that folder."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.setuid(65534)
            node_main.require_access(data)
        except OSError as error:
            os.write(writer, format_error_for_user(error).encode())
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader) as said:
        text = said.read()
    os.waitpid(child, 0)
    return text
