"""Maps current names to those of releases. Up to 0.4.0, the `node` package had no subpackages."""

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Final

FORMER: Final = {
    "node.log.commands": "node.commands",
    "node.log.levels": "node.levels",
    "node.log.limits": "node.settings",
    "node.log.results": "node.results",
    "node.machine": "node.state",
    "node.pages.heap": "node.heap",
    "node.state.audit": "node.audit",
    "wal.undo_log": "wal.undo",
}

if find_spec("lastgood_server.node.machine") is None:
    for now, then in FORMER.items():
        sys.modules[f"lastgood_server.{now}"] = import_module(f"lastgood_server.{then}")

levels = import_module("lastgood_server.node.log.levels")
if not hasattr(levels, "THIS_BUILD"):
    vars(levels).update(FIRST_BUILD=levels.FIRST, THIS_BUILD=levels.THIS)
