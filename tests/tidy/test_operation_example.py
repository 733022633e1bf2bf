"""The example of a new operation in docs/architecture.md names the files that one takes: these, and no others."""

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "architecture.md"
HEADING = "## Add an operation\n"
TRACES = r"GetMember|getMember|get_member|Store\.member|store\.member"


def test_the_example_names_every_file_that_the_operation_is_in() -> None:
    section = PAGE.read_text(encoding="utf-8").partition(HEADING)[2].partition("\n## ")[0]
    named = set(re.findall(r"^\| `([\w/.]+)` \|", section, re.M))
    listed = ["git", "grep", "-lE", TRACES, "--", "*.py", f":!{Path(__file__).relative_to(ROOT)}"]
    found = set(subprocess.run(listed, cwd=ROOT, capture_output=True, text=True, check=False).stdout.split())
    assert named == found
    assert len(named) <= 6
