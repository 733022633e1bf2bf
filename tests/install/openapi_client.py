"""Saves, loads and rolls back with the client that openapi-python-client generates from `/openapi.json`. It runs in an
environment that has that client but not this project.

openapi_client.py URL
"""

import io
import sys
from http import HTTPStatus

from made_client import Client
from made_client.api.default import (
    delete_space,
    get_data,
    get_space,
    get_state,
    post_rollback,
    put_data,
    put_space,
    put_state,
)
from made_client.models import PostRollbackBody, ProblemBody, PutSpaceBody, RollbackIf
from made_client.types import File

GOOD, BAD = {"ann": {"gold": 17, "items": ["sword", "Schild"]}}, {"ann": {"gold": -1}}

with Client(base_url=sys.argv[1], raise_on_unexpected_status=True) as client:
    assert put_space.sync("made", client=client).lvc == 0
    assert put_space.sync("made", client=client, body=PutSpaceBody(page_size=4096)).page_size == 4096
    missing = get_state.sync_detailed("made", client=client)
    assert (missing.status_code, missing.parsed.code) == (HTTPStatus.NOT_FOUND, "not_found")
    first = {"body": GOOD, "if_match": missing.headers["ETag"], "idempotency_key": "first"}
    saved = put_state.sync("made", client=client, **first)
    assert put_state.sync("made", client=client, **first) == saved, "a retry"
    loaded = get_state.sync_detailed("made", client=client)
    assert loaded.parsed == GOOD
    unchanged = get_state.sync_detailed("made", client=client, if_none_match=loaded.headers["ETag"])
    assert unchanged.status_code == HTTPStatus.NOT_MODIFIED

    # A bad state comes, and the good one goes back over it: only if nobody has changed it meanwhile.
    put_state.sync("made", client=client, body=BAD)
    bad = get_state.sync_detailed("made", client=client)
    assert get_state.sync("made", client=client, at=f"lvc:{saved.lvc}", path="/ann/gold") == 17
    late = put_state.sync("made", client=client, body=GOOD, if_match=loaded.headers["ETag"])
    assert isinstance(late, ProblemBody) and late.status == HTTPStatus.PRECONDITION_FAILED
    assert get_state.sync("made", client=client) == BAD
    put_state.sync("made", client=client, body=GOOD, if_match=bad.headers["ETag"])
    assert get_state.sync("made", client=client) == GOOD

    # The same by a rollback.
    now = put_state.sync("made", client=client, body=BAD)
    back = PostRollbackBody(lvc=saved.lvc, if_=RollbackIf(lvc=now.lvc - 1))
    assert post_rollback.sync("made", client=client, body=back).code == "conflict"
    back.if_ = RollbackIf(lvc=now.lvc)
    assert post_rollback.sync("made", client=client, body=back).to_lvc == saved.lvc
    assert get_state.sync("made", client=client) == GOOD

    # Bytes.
    put_space.sync("made-bytes", client=client)
    put_data.sync("made-bytes", client=client, offset=3, body=File(payload=io.BytesIO(b"\0\xff")))
    assert get_data.sync("made-bytes", client=client).payload.read() == b"\0\0\0\0\xff"
    assert delete_space.sync_detailed("made-bytes", client=client).status_code == HTTPStatus.NO_CONTENT
    assert get_space.sync("made-bytes", client=client).code == "not_found"
print("saved, loaded, gone back")
