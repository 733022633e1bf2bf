"""The latest release decodes exactly those log operations that are declared at or below its feature level."""

import json
import os
import subprocess
import sys

from lastgood_server.node.log.commands import encode_command
from lastgood_server.node.log.declaration import DECLARATIONS
from tests.compat.releases import LAST, LEVELS, environ_of
from tests.unit.node.log.golden_operations import golden_operations

LIST_DECODABLE = """
import json, sys
from lastgood_server.node.log.commands import BadCommand, decode_command
for name, command in json.load(sys.stdin).items():
    try:
        decode_command(bytes.fromhex(command))
        print(name)
    except BadCommand:
        pass
"""


def test_release_decodes_the_operations_of_its_level(tmp_path):
    commands = {
        kind.__name__: encode_command([operation], stamp_ms=0, wall_ms=0).hex()
        for kind, operation in golden_operations().items()
    }
    decoded = subprocess.run(
        [sys.executable, "-c", LIST_DECODABLE],
        input=json.dumps(commands),
        stdout=subprocess.PIPE,
        text=True,
        cwd=tmp_path,
        env=os.environ | environ_of(LAST),
        check=True,
    )
    expected = {kind.__name__ for kind, declaration in DECLARATIONS.items() if declaration.level <= LEVELS[LAST]}
    assert set(decoded.stdout.split()) == expected
