"""The cache of saved states."""

from lastgood.api.answers import Read
from lastgood.client.saving.recent import CONFIRMATION_BYTES, RecentStates
from lastgood.encoding.codecs.anything import pack_anything
from lastgood.encoding.layout.placing import lay_out_state

STATE, OTHER = (lay_out_state(pack_anything(letter * 100_000), 4096)[0] for letter in "ab")


def test_state_is_used_only_with_the_same_version_and_checksum():
    def confirm(placed=STATE, **version):
        recent = RecentStates()
        recent.remember("room", (1, 1, 1), (1, 1, 2), STATE)
        version = {"uid": 1, "epoch": 1, "lvc": 2} | version
        return recent.confirm("room", Read(data=placed.header[:CONFIRMATION_BYTES], offset=0, **version))

    assert confirm() is STATE
    assert [confirm(OTHER), confirm(uid=2), confirm(epoch=2), confirm(lvc=3)] == [None] * 4


def test_cache_is_bounded_in_bytes():
    recent = RecentStates(300_000)
    for name in "abac":
        recent.remember(name, (1, 1, 1), (1, 1, 1), STATE)
    assert [name in recent for name in "abc"] == [True, False, True]
    assert 200_000 < recent.size_bytes <= 300_000
