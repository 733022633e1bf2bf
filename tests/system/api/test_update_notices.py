"""The notice of an update that was rolled back promises only what the feature level ensures."""

from pathlib import Path
from typing import Any

import pytest

from tests.system.contract_client import Client
from tests.system.users import User

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize("level", [13, 14])
def test_notice_says_whether_a_full_disk_makes_the_deletions_permanent(
    started: Any, tmp_path: Path, level: int
) -> None:
    user = User(started(settings={"level_max": level}), tmp_path)
    api = Client({"n1": user.endpoints[0]})
    user.run("space", "create", "room-1")
    update_id = api.good("POST", "/v1/updates", {"label": "v2", "deadline_s": 600, "prefix": "room-"})["id"]
    user.run("space", "create", "room-2")
    for text in (
        user.run("update", "abort", update_id),
        user.run("history"),
        api.good("GET", f"/v1/updates/{update_id}")["notice"],
        api.good("GET", "/v1/updates")[0]["notice"],
    ):
        assert "undoes it" in text
        assert ("undoes it, unless a full disk" in text) == (level == 13)
