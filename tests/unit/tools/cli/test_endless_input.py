"""No command reads an endless input into memory."""

import io
import os
import resource
import subprocess
import sys
from pathlib import Path

import apsw
import pytest

from lastgood_server.tools.cli import inputs
from lastgood_server.tools.cli.extensions.sql import sql, sqlscript
from lastgood_server.tools.cli.nodes import diagnose
from tests.unit.tools.cli.conftest import Run

MEMORY_BYTES_MAX = 1 << 30
CLI = ("-m", "lastgood_server.tools.cli.main")


def run_on_zeros(url: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs Python with endless zeros on stdin, and with too little memory for an unbounded read."""
    with Path("/dev/zero").open("rb") as zeros:
        return subprocess.run(
            [sys.executable, *arguments],
            stdin=zeros,
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
            env={**os.environ, "LASTGOOD_ENDPOINTS": url, "OPENBLAS_NUM_THREADS": "1"},
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX)),
        )


@pytest.mark.parametrize(
    ("command", "status", "message"),
    [
        ("put room", 1, "stdin exceeds the limit of 64.0 MiB"),
        ("put room /dev/zero", 1, "/dev/zero exceeds the limit of 64.0 MiB"),
        ("state set room -", 1, "exceeds the limit of 64.0 MiB"),
        ("kv put key -", 1, "the value exceeds the limit of 512.0 KiB"),
        ("rollback --names - --to good", 1, "--names exceeds the limit of 256.0 MiB"),
        ("node --config /dev/zero", 2, "/dev/zero: the file exceeds the limit of 1048576 bytes"),
        ("status --cacert /dev/zero", 2, "--cacert /dev/zero: expected a regular file"),
    ],
)
def test_endless_input_is_refused(url: str, command: str, status: int, message: str) -> None:
    done = run_on_zeros(url, *CLI, *command.split())
    assert (done.returncode, message in done.stderr) == (status, True), done.stderr


def test_endless_answer_aborts(url: str) -> None:
    done = run_on_zeros(url, "-c", f"from {inputs.__name__} import confirm_or_abort; confirm_or_abort('Continue?')")
    assert done.stderr.endswith("Abort\n")


def test_utf16_state_may_be_twice_as_large_as_the_limit() -> None:
    text = " " * inputs.TX_BYTES_MAX
    assert len(inputs.read_state(io.BytesIO(text.encode("utf-16")), "file")) == inputs.TX_BYTES_MAX


def test_sql_lines_and_statements_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlscript, "SQL_CHARS_MAX", 20)
    assert list(sqlscript.text_lines(io.BytesIO(b"a" * 19 + b"\nb"))) == ["a" * 19 + "\n", "b"]
    with pytest.raises(apsw.TooBigError, match="line 2 exceeds the limit of 20 characters"):
        list(sqlscript.text_lines(io.BytesIO(b"a\n" + b"b" * 21)))
    assert len(list(sqlscript.split_statements(["select 1;\n"] * 20))) == 20
    with pytest.raises(apsw.TooBigError, match="statement in line 2 exceeds the limit of 20 characters"):
        list(sqlscript.split_statements(["select 1;\n", *["y\n"] * 20]))


def test_diagnosis_reports_endless_files(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(diagnose, "PIPED_LOG_BYTES_MAX", 4 << 20)
    run("diagnose", tmp_path / "report.json", "--log", "/dev/zero", "--config", "/dev/zero")
    report = (tmp_path / "report.json").read_text()
    assert "the log did not end within 4.0 MiB" in report and '"problem": "ValueError"' in report


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_names_are_counted_before_the_whole_file_is_read(encoding, monkeypatch):
    monkeypatch.setattr(inputs, "NAMES_FIRST_READ_BYTES", 16)
    names = [f"room-{number}" for number in range(1_000)]
    file = io.BytesIO("\r\n".join(names).encode(encoding))
    assert inputs.read_space_names(file, len(names)) == names
    for count_max in (len(names) - 1, 10):
        file.seek(0)
        with pytest.raises(inputs.Failure, match=f"more than {count_max} names"):
            inputs.read_space_names(file, count_max)
    assert file.tell() < 1_000


def test_sql_names_a_lack_of_memory():
    failed_script = sqlscript.ScriptFailed(line=0, committed_line=0)
    failed_script.__cause__ = MemoryError()
    failure = sql._statement_failure(failed_script, is_script=True, local=False)
    assert failure.message == "not enough memory; nothing was changed"
