"""Tests which run is selected for a restore when several clusters share a repository."""

import random

import msgspec
import pytest

from lastgood_server.tools.backups import runs
from lastgood_server.tools.backups.documents import (
    VERSION,
    AmbiguousBackup,
    BackupNotFound,
    BackupReference,
    Origin,
    Owner,
    Run,
    append_document_checksum,
    new_id,
    runs_directory,
)
from lastgood_server.tools.backups.repository import Repository
from tests.unit.tools.streams.memory_repository import Memory, at

NEW, ONE, TWO = Owner("new", "k0"), Owner("one", "k1"), Owner("two", "k2")


async def consistent(*arguments) -> dict[str, str]:
    return (await runs.select_restore_point(*arguments)).backups


async def note(
    repository: Repository, cluster: str, prefix: str | None, hour: int, spaces: dict[str, str], *, key: str = ""
) -> None:
    run = Run(
        version=VERSION, id=new_id(at(hour)), space=runs_directory(key or cluster, prefix, []), cluster=cluster,
        cluster_key=key, prefix=prefix, keep=(0,) * 5,
        spaces={name: BackupReference(backup, 1, "") for name, backup in spaces.items()},
    )  # fmt: skip
    await repository.objects.put(f"runs/{run.space}/{run.id}.json", append_document_checksum(msgspec.json.encode(run)))


async def test_restore_prefers_own_runs_and_rejects_an_ambiguous_cluster() -> None:
    repository = Repository(Memory({}, random.Random(1)))
    with pytest.raises(BackupNotFound):
        await consistent(repository, "", None, NEW)
    await note(repository, "one", "", 1, {"a": "a1", "b": "b1"})
    await note(repository, "one", "", 2, {"a": "a2", "b": "b1"})
    assert await consistent(repository, "", None, NEW) == {"a": "a2", "b": "b1"}
    assert await consistent(repository, "b", None, NEW) == {"b": "b1"}
    # A later run over fewer spaces is not all of them.
    await note(repository, "one", "a", 3, {"a": "a3"})
    await note(repository, "one", None, 4, {"a": "a4"})
    assert await consistent(repository, "", None, ONE) == {"a": "a2", "b": "b1"}
    assert await consistent(repository, "a", None, ONE) == {"a": "a3"}
    await note(repository, "two", "", 5, {"a": "a5"})
    assert await consistent(repository, "", None, ONE) == {"a": "a2", "b": "b1"}
    assert await consistent(repository, "", None, TWO) == await consistent(repository, "", "two", ONE) == {"a": "a5"}
    with pytest.raises(AmbiguousBackup, match="one, two; select one with --cluster"):
        await consistent(repository, "", None, NEW)
    with pytest.raises(BackupNotFound, match="it has none of three"):
        await consistent(repository, "", "three", NEW)


async def test_restore_to_a_time_never_falls_back_to_another_cluster() -> None:
    repository = Repository(Memory({}, random.Random(1)))
    await note(repository, "one", "", 1, {"a": "a1"}, key="k1")  # the lost one
    await note(repository, "two", "", 5, {"a": "a5"}, key="k2")  # its successor, whose older runs have gone
    with pytest.raises(AmbiguousBackup, match=r"one \(k1\), two \(k2\); select one with --cluster"):
        await consistent(repository, "", None, NEW, at(3))
    with pytest.raises(BackupNotFound, match=r"no run covering the requested spaces of two \(k2\) that had ended by"):
        await consistent(repository, "", None, TWO, at(3))
    assert await consistent(repository, "", "one", TWO, at(3)) == {"a": "a1"}
    assert await consistent(repository, "", None, TWO, at(6)) == {"a": "a5"}


async def test_clusters_with_the_same_name_are_distinguished_by_key() -> None:
    repository = Repository(Memory({}, random.Random(1)))
    await note(repository, "one", "", 1, {"a": "a1"})  # by a release that wrote the name alone
    assert await consistent(repository, "", None, ONE) == {"a": "a1"}
    await note(repository, "one", "", 2, {"a": "a2"}, key="k1")
    assert await consistent(repository, "", None, ONE) == await consistent(repository, "", None, NEW) == {"a": "a2"}
    assert await consistent(repository, "", None, ONE, at(1)) == {"a": "a1"}
    await note(repository, "one", "", 3, {"a": "a3"}, key="k3")
    assert await consistent(repository, "", None, ONE) == await consistent(repository, "", "k1", NEW) == {"a": "a2"}
    for asked in (None, "one"):
        with pytest.raises(AmbiguousBackup, match=r"one \(k1\), one \(k3\)"):
            await consistent(repository, "", asked, NEW)


@pytest.mark.parametrize(
    ("cluster", "existing", "created_hour", "is_reported"),
    [
        ("one", "x", 3, True),
        ("one", "", 3, True),
        ("two", "x", 3, False),
        ("one", "x", 1, False),
        ("one", "ab", 3, False),
    ],
    ids=["reinstalled", "still empty", "other name", "both were running", "already restored"],
)
async def test_only_an_unrestored_earlier_cluster_of_the_same_name_counts_as_lost(
    cluster, existing, created_hour, is_reported
) -> None:
    repository = Repository(Memory({}, random.Random(1)))
    await note(repository, cluster, "", 2, dict.fromkeys("abc", "old"), key="k9")
    await note(repository, "one", "", 4, dict.fromkeys(existing, "new"), key="k1")
    moment = await runs.select_restore_point(repository, "", None, ONE)
    spaces = [Origin(name, 1, at(created_hour).isoformat()) for name in existing]
    assert [run.cluster_key for run in moment.foreign_runs] == ["k9"]
    assert (runs.unrestored_predecessor(moment, "", spaces) is not None) == is_reported


@pytest.mark.parametrize("other_spaces", [{}, {"lobby": "l2"}])
async def test_wider_run_without_matching_spaces_is_not_selected(other_spaces: dict[str, str]) -> None:
    repository = Repository(Memory({}, random.Random(1)))
    await note(repository, "one", "", 2, other_spaces)
    with pytest.raises(BackupNotFound, match="room-"):
        await consistent(repository, "room-", None, ONE)
    await note(repository, "one", None, 3, {"room-1": "r3"})
    assert await consistent(repository, "room-", None, ONE) == {"room-1": "r3"}


async def test_run_that_a_newer_one_supersedes_adds_nothing() -> None:
    repository = Repository(Memory({}, random.Random(1)))
    await note(repository, "one", "player-", 1, {"player-1": "old"})
    await note(repository, "one", None, 2, {"player-1": "new", "room-1": "old"})
    await note(repository, "one", "room-", 3, {"room-1": "new"})
    (other_run,) = (await runs.select_restore_point(repository, "", None, ONE)).other_runs
    assert (other_run.run.prefix, other_run.names, other_run.is_separate) == (None, ["player-1"], False)
