"""A subset of `make damage`: a node with damaged files either repairs them from peers or reports
why it cannot start."""

import pytest

from lastgood_server.chaos.damage.bench import DamageBench
from lastgood_server.chaos.damage.kinds import KINDS, resolve

pytestmark = [pytest.mark.cluster, pytest.mark.promise(of="integrity")]

CASES = (
    ("checkpoint/data.mdb", "older", {"repaired"}),
    ("heap/pages-4096", "missing", {"repaired"}),
    ("journal/last.seg", "truncate", {"refused"}),
    ("undo/first.seg", "missing", {"repaired"}),
    ("undo/first.seg", "older", {"repaired", "whole"}),  # of the undo log before that: whole records, but others
    ("", "older", {"refused"}),  # the whole folder: a disk that was set back
)


@pytest.fixture(scope="module")
def bench(tmp_path_factory):
    made = DamageBench(tmp_path_factory.mktemp("damage"), seed=3)
    try:
        made.save_older_copy("n2")
        made.write(40)
        yield made
    finally:
        made.close()


@pytest.mark.parametrize(
    ("file", "kind", "right"), CASES, ids=[f"{file or 'folder'}-{kind}" for file, kind, _ in CASES]
)
def test_damaged_file_is_repaired_or_reported(bench: DamageBench, file: str, kind: str, right: set[str]) -> None:
    result = bench.run_case("n2", file, kind)
    assert result.outcome in right, (result.description, result.log[-3000:])


def test_every_kind_of_damage_changes_the_file(tmp_path) -> None:
    """Otherwise, the preceding test would prove nothing."""
    import random

    for name, kind in KINDS.items():
        path, older, other = (tmp_path / f"{name}-{which}" for which in ("now", "older", "other"))
        for place, byte in ((path, b"1"), (older, b"2"), (other, b"3")):
            place.write_bytes(byte * 2000)
        kind(random.Random(1), path, older, other)
        assert not path.exists() or path.read_bytes() != b"1" * 2000
    (tmp_path / "journal").mkdir()
    for number in range(3):
        (tmp_path / "journal" / f"{number}.seg").touch()
    roles = [resolve(tmp_path, f"journal/{role}.seg") for role in ("first", "middle", "last")]
    assert roles == [f"journal/{number}.seg" for number in range(3)]
