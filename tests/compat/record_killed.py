"""Records a cluster that was killed long after its last checkpoint, so that opening it replays a varied log.

`killed.tar.xz` holds the directory of the cluster and `facts.json`, which is what the same release reported after it
had restarted on a copy of that directory.
"""

import hashlib
import json
import random
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from lastgood_server.tools.local import LocalCluster
from tests.compat.stored import make_portable, pack
from tests.system.contract_client import PATIENCE_S, get, get_json, send, with_a_leader

SETTINGS: Final = {
    "heap_step_bytes": 65_536,
    "ballast_bytes": 0,
    "segment_bytes": 65_536,
    "checkpoint_interval_ms": 3_600_000,
}
ROOMS: Final = [f"room-{number}" for number in range(4)]
# Small limits make the log evict snapshots and undo records, whose rules differ most between feature levels.
POLICY: Final = {"ring": 3, "lvc_delta": 4, "interval_s": 86_400, "undo_bytes": 16_384}
ROUNDS: Final = 4
MEMBERS: Final = {
    "space": ("uid", "size", "lvc", "epoch", "baseline", "last_snapshot", "undo_from_lvc", "policy", "owner"),
    "snapshot": ("id", "label", "kind", "reason", "lvc", "epoch", "root", "pins"),
    "record": ("lvc", "kind", "offset", "length", "before_crc", "after_crc"),
    "update": ("id", "label", "state"),
    "deleted": ("name", "uid", "size"),
    "key": ("Key", "Value", "ModifyIndex"),
}

Request = Callable[..., Any]  # takes a method, a path below /v1 and optionally a body, and returns the response


def requester(url: str) -> Request:
    def request(method: str, path: str, body: Any = None) -> Any:
        is_binary = isinstance(body, bytes)
        content = body if is_binary or body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/octet-stream" if is_binary else "application/json"}
        reply = with_a_leader(lambda: send(method, f"{url}/v1/{path}", content, headers, PATIENCE_S), path, PATIENCE_S)
        assert reply.status < 300, (path, reply)
        document = json.loads(reply.content or "null")
        return document | {"etag": reply.headers.get("etag")} if isinstance(document, dict) else document

    return request


def play_round(request: Request, number: int) -> None:
    """Adds entries of many kinds to the log."""
    rng = random.Random(number)

    def write(count: int) -> None:
        for _ in range(count):
            offset = rng.randrange(20_000)
            request("PUT", f"spaces/{rng.choice(ROOMS)}/data?offset={offset}", rng.randbytes(rng.randrange(1, 200)))

    def etag_after_save(name: str) -> str:
        return request("PUT", f"spaces/{name}/state", {"gold": 0})["etag"]

    room, label = ROOMS[number % len(ROOMS)], f"round-{number}"
    write(8)
    request("POST", "snapshots", {"prefix": "room-", "label": label})
    write(4)
    request("PUT", f"spaces/room-new-{number}", {})
    request("PUT", f"spaces/room-new-{number}/data?offset=0", b"newer than the label")
    request("POST", "rollbacks", {"prefix": "room-", "to": f"@{label}"})
    for turn in range(4):
        request("PUT", f"spaces/{room}/data?offset={4096 * turn}", rng.randbytes(50))
        snapshot = request("POST", f"spaces/{room}/snapshots", {"label": "mark"} if turn == 1 else {})
    request("PUT", f"spaces/fork-{number}", {"from": {"space": room, "snapshot": snapshot["id"]}})
    request("POST", f"spaces/{room}/tx", {"writes": [], "size": 5_000})
    request("POST", f"spaces/{room}/rollback", {"to": f"snapshot:{snapshot['id']}"})
    lvc = request("PUT", f"spaces/{room}/data?offset=7", b"kept")["lvc"]
    request("PUT", f"spaces/{room}/data?offset=7", b"lost")
    request("POST", f"spaces/{room}/rollback", {"lvc": lvc})
    for outcome in ("abort", "confirm"):
        update = request("POST", "updates", {"prefix": "room-", "label": f"{outcome}-{number}", "deadline_s": 600})
        write(3)
        request("POST", f"updates/{update['id']}/{outcome}", {})
    request("DELETE", f"spaces/fork-{number}")
    if number % 2:
        request("POST", f"spaces/fork-{number}/restore", {})
        request("PATCH", f"spaces/{room}", {"policy": {"ring": 2}})
        request("POST", f"spaces/fork-{number}/owner", {})
    request("PUT", f"kv/config/{number % 3}", label.encode())
    request("PUT", f"spaces/player-{number}", {})
    for gold in (17, -1):
        request("PUT", f"spaces/player-{number}/state", {"gold": gold, "round": number})
    request("POST", "rollbacks", {"prefix": "player-", "where": "gold < 0", "only": "gold"})
    if number:
        saves = [
            {"space": name, "if_match": etag_after_save(name), "state": {"gold": number}}
            for name in ("player-0", f"player-{number}")
        ]
        request("POST", "states", {"saves": saves, "atomic": True, "tx_id": rng.randbytes(16).hex()})


def describe(url: str) -> dict[str, Any]:
    """Returns what a node reports about its replicated state, without anything that depends on the time."""

    def listed(kind: str, path: str) -> list[dict[str, Any]]:
        status, body = get(f"{url}/v1/{path}")
        assert status in (200, 404), (path, body)
        return [select(kind, row) for row in json.loads(body)] if status == 200 else []

    def select(kind: str, document: dict[str, Any]) -> dict[str, Any]:
        return {member: document[member] for member in MEMBERS[kind] if member in document}

    def digest(path: str) -> str:
        status, body = get(f"{url}/v1/{path}")
        assert status == 200, (path, body)
        return hashlib.sha256(body).hexdigest()

    def describe_space(path: str) -> dict[str, Any]:
        snapshots = listed("snapshot", f"{path}/snapshots")
        return select("space", get_json(f"{url}/v1/{path}")) | {
            "sha256": digest(f"{path}/data"),
            "snapshots": [each | {"sha256": digest(f"{path}/snapshots/{each['id']}/data")} for each in snapshots],
            "undo_log": listed("record", f"{path}/wal"),
        }

    return {
        "spaces": {row["name"]: describe_space(f"spaces/{row['name']}") for row in get_json(f"{url}/v1/spaces")},
        "updates": listed("update", "updates"),
        "deleted": listed("deleted", "deleted"),
        "keys": listed("key", "kv/config/?recurse"),
    }


def record_killed(record: Path, scratch: Path, connect: Callable[[str], Request] = requester, **options: Any) -> None:
    """Writes `killed.tar.xz`. `options`: see `LocalCluster`."""
    data = scratch / "data"
    with LocalCluster.create(data, settings=SETTINGS, **options).up() as cluster:
        request = connect(cluster.endpoints[0])
        for room in ROOMS:
            request("PUT", f"spaces/{room}", {"policy": POLICY})
        play_round(request, 0)
        cluster.stop()  # writes the checkpoint
        cluster.start()
        cluster.wait_ready()
        for number in range(1, ROUNDS + 1):
            play_round(request, number)
        request("POST", "updates", {"prefix": "room-", "label": "still-open", "deadline_s": 3_600})
        request("PUT", "spaces/room-0/data?offset=0", b"during the open update")
        for node_id in cluster.ids:
            cluster.pause(node_id)  # so that no node reacts to the loss of another
        for node_id in cluster.ids:
            cluster.kill(node_id)
        killed_at = time.time()
        shutil.copytree(data, scratch / "killed")

        cluster.start()
        cluster.wait_ready()
        state, *others = map(describe, cluster.endpoints)
        assert others == [state, state]
    shutil.rmtree(data)
    (scratch / "killed").rename(data)
    make_portable(data)
    (scratch / "facts.json").write_text(json.dumps({"killed_at": killed_at, "state": state}))
    pack(record / "killed.tar.xz", scratch, ["data", "facts.json"])
