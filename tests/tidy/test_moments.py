"""Only `api/moments.py` and `conventions/moments.py` parse or build the text of moments."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
OWNERS = {"sdk/lastgood/api/moments.py", "sdk/lastgood/conventions/moments.py"}
KIND = r"(?:lvc|version|snapshot|update|deleted):"
# A message may mention a moment, so only a string that is one, or the prefix of one, counts.
BY_HAND = re.compile(rf'f"(?:{KIND}|@)\{{[^}}]*\}}"|(?:startswith|removeprefix)\(\(?f?"(?:{KIND}|@?before-rollback)')


def test_moments_are_not_handled_as_strings() -> None:
    """`node` is exempt: apply reads stored text by rules that must not change with the SDK."""
    paths = [path for folder in ("sdk", "cluster", "tools") for path in (ROOT / folder).rglob("*.py")]
    assert [
        f"{path.relative_to(ROOT)}: {line.strip()}"
        for path in paths
        if str(path.relative_to(ROOT)) not in OWNERS
        for line in path.read_text(encoding="utf-8").splitlines()
        if BY_HAND.search(line) and ">>>" not in line
    ] == []


@pytest.mark.parametrize("line", ['at = f"lvc:{lvc}"', 'f"@{label}"', 'to.startswith("@before-rollback-")'])
def test_check_detects_a_moment_as_a_string(line: str) -> None:
    assert BY_HAND.search(line)
