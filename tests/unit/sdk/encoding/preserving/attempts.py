"""Runs one attempt of a `change` on mementos, without a cluster."""

import json

from lastgood.encoding.codecs.anything import pack_anything, pack_json_text
from lastgood.encoding.preserving.edits import Edit, pack_states, trace_origins


def trade(mementos, kinds, function):
    edits = [Edit(f"p{number}", kind) for number, kind in enumerate(kinds)]
    states = list(map(Edit.unpack, edits, mementos, strict=False))
    origins = trace_origins(edits, states)
    function(*states)
    return list(map(pack_anything, pack_states(edits, states, origins)))


def change(memento, kind, function=lambda state: None):
    return trade([memento], [kind], function)[0]


def as_json(data):
    return pack_json_text(json.dumps(data, separators=(",", ":")).encode())


def schema_of(memento):
    return memento.kind, memento.schema, memento.version, memento.fingerprint, memento.reads_from
