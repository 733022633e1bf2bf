"""Compares encodings with the files in tests/golden, and writes the unreleased ones during `make regenerate`."""

import os
from pathlib import Path

from tests.compat.releases import is_released


def assert_golden(path: Path, encoded: bytes | str, *, level: int | None = None) -> None:
    """Asserts that the file has this content.

    `level` is the feature level that introduced the format. The file is frozen once a release has that level. Without
    a level, it is frozen as soon as it exists.
    """
    content = encoded.encode() if isinstance(encoded, str) else encoded
    is_frozen = path.exists() if level is None else is_released(level)
    if os.environ.get("REGENERATE_GOLDEN") and not is_frozen:
        path.write_bytes(content)
    if is_frozen:
        problem = f"the format of {path.name} is frozen: a change needs a new version or feature level"
    else:
        problem = f"{path.name} is missing or outdated: run `make regenerate`"
    assert path.exists() and path.read_bytes() == content, problem
