"""Schemathesis sends valid and invalid requests that it derives from the OpenAPI document of a real node.

No response may be a 5xx or have an undocumented status, media type or body, and invalid requests must be rejected. Half
of the requests address an existing space. A documented 501 is allowed: Consul clients receive it for sessions and
locks, which are not implemented.
"""

import os

import pytest

pytest.importorskip("schemathesis")
import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from schemathesis import GenerationMode
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    negative_data_rejection,
    response_schema_conformance,
    status_code_conformance,
)

from lastgood_server.tools.local import free_ports
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
NODES = 3

EXAMPLES = int(os.environ.get("LASTGOOD_SCHEMA_EXAMPLES", 3))  # for each operation and mode
CHECKS = [not_a_server_error, status_code_conformance, content_type_conformance, response_schema_conformance]
CONFIG = schemathesis.Config.from_dict(
    {"checks": {"not_a_server_error": {"expected-statuses": ["2xx", "3xx", "4xx", "501"]}}}
)
OPEN_ENDED = {"stream", "getEvents", "listKeys", "getKv", "watchSpaces", "getLock"}  # these stay open


def test_api_conforms_to_its_openapi_document(contract_cluster, api, subtests):
    url = contract_cluster.nodes[0].http
    document = requests.get(url + "/openapi.json", timeout=60).json()
    document["components"].pop("securitySchemes", None)  # this cluster has no tokens: all requests are allowed
    document.pop("security", None)
    for described in (row for path in document["paths"].values() for row in path.values()):
        described.pop("security", None)
    _without_tuples(document)
    schema = schemathesis.openapi.from_dict(document, config=CONFIG)
    operations = [found.ok() for found in schema.get_all_operations()]
    tried = [row for row in operations if row.definition.raw.get("operationId") not in OPEN_ENDED]
    assert len(tried) > 20
    for row in tried:
        for mode in GenerationMode:
            if mode is GenerationMode.NEGATIVE and not (row.body or row.path_parameters or row.query):
                continue  # nothing that could be wrong
            with subtests.test(operation=row.label, mode=mode.value):
                _try(api, url, row, mode)
    for update in api.good("GET", "/v1/updates?limit=1000"):
        if update["state"] == "open":  # with a deadline of days, maybe
            api.ask("POST", f"/v1/updates/{update['id']}/abort")
    for node in api.good("GET", "/v1/cluster")["nodes"]:
        if node["role"] == "learner":  # a member that was made up, and will never come
            api.good("DELETE", f"/v1/cluster/members/{node['id']}")


def _without_tuples(schema):
    """Schemathesis takes `prefixItems` for a draft that had lists as `items`: pairs become arrays of two."""
    for value in schema.values() if isinstance(schema, dict) else schema if isinstance(schema, list) else ():
        _without_tuples(value)
    if isinstance(schema, dict) and "prefixItems" in schema:
        schema["items"] = schema.pop("prefixItems")[0]


def _try(api, url, row, mode):
    @settings(
        max_examples=EXAMPLES,
        database=None,
        derandomize=True,
        suppress_health_check=list(HealthCheck),
        phases=[Phase.generate],
    )
    @given(case=row.as_strategy(generation_mode=mode), exists=st.booleans())
    def attempt(case, exists):
        if exists and "space" in (case.path_parameters or {}) and mode is GenerationMode.POSITIVE:
            snapshots = dict.fromkeys({"snapshot", "a"} & set(case.path_parameters), "1")
            case.path_parameters |= {"space": _living_room(api)} | snapshots
            if "id" in case.path_parameters:
                case.path_parameters["id"] = api.good("GET", "/v1/spaces/schema-room/updates?limit=1")[0]["id"]
        elif row.label.endswith("/data") and row.label.startswith("GET"):
            case.path_parameters["space"] = "none"  # a name that another request made may stand for 64 GiB of zeros
        elif row.definition.raw.get("operationId") in ("addMember", "updateMember") and mode is GenerationMode.POSITIVE:
            raft, bulk, http = (f"127.0.0.1:{port}" for port in free_ports(3))  # the nodes dial what is given
            case.body |= {"raft": raft, "bulk": bulk, "http": f"http://{http}"}
        checks = CHECKS if mode is GenerationMode.POSITIVE else [*CHECKS, negative_data_rejection]
        case.call_and_validate(base_url=url, checks=checks, timeout=60)
        if row.definition.raw.get("operationId") == "moveLeader":  # the third node may not know the new one yet
            until(lambda: all(api.ask("GET", "/v1/spaces?limit=1", node=node).status == 200 for node in api.endpoints))

    attempt()


def _living_room(api) -> str:
    """A space with two writes, a snapshot and an update that ended; made again when a request has deleted it."""
    if api.ask("GET", "/v1/spaces/schema-room").status == 404:
        api.good("PUT", "/v1/spaces/schema-room", {"max_pages": 64})
        api.good("PUT", "/v1/spaces/schema-room/data?offset=5000", b"abc")
        api.good("POST", "/v1/spaces/schema-room/snapshots", {"label": "v1"})
        opened = api.good("POST", "/v1/spaces/schema-room/updates", {"label": "v2", "deadline_s": 60})
        api.good("PUT", "/v1/spaces/schema-room/data?offset=0", b"abc")
        api.good("POST", f"/v1/updates/{opened['id']}/confirm")
    return "schema-room"
