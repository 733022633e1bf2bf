"""A distant client uploads over TLS for longer than half of its timeout. Runs inside namespaces of its own."""

import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from lastgood_server.chaos.machines.cloud import CloudMachines
from lastgood_server.chaos.machines.namespaces import set_up_namespaces
from lastgood_server.tools.local import LocalCluster
from tests.waiting import PATIENT

UPLOAD_BYTES = 3_900_000
UPLOAD = """
import asyncio, os, sys, lastgood
async def main(url, cafile, token, size_bytes):
    async with lastgood.connect(url, cafile=cafile, token=token, timeout_s=26) as store:
        await store.put("world", os.urandom(int(size_bytes) // 2).hex())
        assert store.stream._link_number == 1, "the client sent the request again on another connection"
asyncio.run(main(*sys.argv[1:]))
"""


def upload_is_sent_once() -> None:
    with tempfile.TemporaryDirectory() as directory:
        machines = CloudMachines(Path(directory), nodes=1, seed=1)
        with closing(machines), machines.fabric as fabric:
            fabric.start()
            cluster = LocalCluster.create(
                directory, nodes=1, settings=PATIENT, secure=True, host_of=fabric.host_of, launch=machines.launch
            )
            machines.build(cluster)
            fabric.add_distance()
            with cluster.up():
                trust = cluster.trust()
                arguments = cluster.endpoints[0], str(trust.cafile), str(trust.token), str(UPLOAD_BYTES)
                command, environ = machines.launch_client([sys.executable, "-Pc", UPLOAD, *arguments])
                subprocess.run(command, env=environ, check=True)


if __name__ == "__main__":
    set_up_namespaces()
    globals()[sys.argv[1]]()
