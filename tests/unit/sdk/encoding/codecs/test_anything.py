"""Mementos without an explicit codec."""

import sys
from types import ModuleType

from lastgood.encoding.codecs.anything import pack_anything, unpack_anything


def test_state_is_packed_while_another_thread_imports_numpy(monkeypatch):
    monkeypatch.setitem(sys.modules, "numpy", ModuleType("numpy"))
    assert unpack_anything(pack_anything({"gold": 1})) == {"gold": 1}
