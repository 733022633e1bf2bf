"""Runs the module of a sandboxed process (process.py).

Two packages of the SDK are set up without their `__init__`: these import the whole client, which the process has no use
for, and which would double the time that it takes to start.
"""

import runpy
import sys
from importlib.util import find_spec, module_from_spec

if __name__ == "__main__":
    for spec in filter(None, map(find_spec, ("lastgood", "lastgood.sqlite"))):
        sys.modules[spec.name] = module_from_spec(spec)
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
