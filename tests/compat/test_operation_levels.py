"""Each release decodes exactly those log operations that are declared at or below its feature level."""

import json
import os
import subprocess
import sys

import pytest

from lastgood_server.node.log.commands import encode_command
from lastgood_server.node.log.declaration import DECLARATIONS
from tests.compat.releases import LEVELS, environ_of, releases_since
from tests.unit.node.log.golden_operations import golden_operations

# The modules of the first releases had other locations.
LIST_DECODABLE = """
import json, sys
try:
    from lastgood_server.node.log.commands import BadCommand, decode_command
except ImportError:
    from lastgood_server.node.commands import BadCommand, decode_command
for name, command in json.load(sys.stdin).items():
    try:
        decode_command(bytes.fromhex(command))
        print(name)
    except BadCommand:
        pass
"""


# The wheel of the first release contains only the client.
@pytest.mark.parametrize("release", releases_since("0.2.0"))
def test_release_decodes_the_operations_of_its_level(release, tmp_path):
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
        env=os.environ | environ_of(release),
        check=True,
    )
    expected = {kind.__name__ for kind, declaration in DECLARATIONS.items() if declaration.level <= LEVELS[release]}
    assert set(decoded.stdout.split()) == expected
