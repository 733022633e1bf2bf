"""Each injected fault takes effect. An ineffective fault would let every chaos run pass."""

import pytest

EFFECTS = [
    ("cuts_are_directed", ["cuts"]),
    ("a_chain_cuts_the_ends", ["cuts"]),
    ("the_switch_does_what_it_says", ["cuts", "switch"]),
    ("a_reset_ends_connections", ["cuts"]),
    ("a_power_cut_loses_what_was_not_synced", ["disks"]),
    ("full_frozen_and_read_only", ["disks"]),
    ("the_shim_lies_where_it_should", ["shim"]),
]


@pytest.mark.parametrize(("name", "needs"), EFFECTS, ids=[name for name, _ in EFFECTS])
def test_fault_has_its_intended_effect(name, needs, inside):
    inside("tests.root.effects", name, *needs)
