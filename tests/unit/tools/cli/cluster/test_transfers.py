"""`lastgood transfers` summarizes each transfer on a terminal, and reports an incomplete listing."""

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

import lastgood
from lastgood_server.tools.cli.client import Client
from lastgood_server.tools.cli.cluster.transfers import transfers


def test_failed_endpoint_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "query_each_endpoint", lambda *_: [[], lastgood.LastgoodError("no response")])
    result = CliRunner().invoke(transfers, ["--endpoints", "http://a:7001,http://b:7001", "--json"])
    assert result.stdout.strip() == "[]"
    assert "the transfers of http://b:7001 are missing: no response" in result.stderr


MIB = 1 << 20
RECEIVED = lastgood.Transfer(
    "t1", "install", "n2", "in", "done", 32 * MIB, 32 * MIB, MIB, resumes=1, rate_bytes_per_s=0, node="n3"
)
SENT = replace(RECEIVED, direction="out", node="n2", peer="n3")


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    ("responses", "summaries"),
    [
        ([[SENT], [RECEIVED]], ["done n3 ← n2, 32.0 MiB, resumed once, at most 1.0 MiB resent"]),
        ([[SENT], []], ["done n2 → n3, 32.0 MiB, resumed once, at most 1.0 MiB resent"]),
        (  # The receiver has restarted, so only the sender knows of the interruption.
            [[SENT], [replace(RECEIVED, resumes=0, resent_bytes=0)]],
            ["done n2 → n3, 32.0 MiB, resumed once, at most 1.0 MiB resent", "done n3 ← n2, 32.0 MiB"],
        ),
        (
            [[], [replace(RECEIVED, state="running", done_bytes=MIB, resumes=0, resent_bytes=0, rate_bytes_per_s=MIB)]],
            ["running n3 ← n2, 1.0 MiB of 32.0 MiB, 1.0 MiB/s"],
        ),
    ],
)
def test_terminal_summarizes_each_transfer(
    monkeypatch: pytest.MonkeyPatch, responses: list[list[lastgood.Transfer]], summaries: list[str]
) -> None:
    monkeypatch.setattr(Client, "query_each_endpoint", lambda *_: responses)
    result = CliRunner().invoke(transfers, ["--endpoints", "http://a:7001,http://b:7001"])
    assert [" ".join(line.split()[1:]) for line in result.stdout.splitlines()[1:]] == summaries


@pytest.mark.usefixtures("terminal")
def test_empty_listing_does_not_rule_out_transfers_before_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "query_each_endpoint", lambda *_: [[]])
    result = CliRunner().invoke(transfers, ["--endpoints", "http://a:7001"])
    assert result.stdout.splitlines() == [
        "no transfers are listed",
        "a node lists those of the last ten minutes, but none from before its last start",
    ]
