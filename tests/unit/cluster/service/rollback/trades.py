"""Makes atomic saves on a `Leader`."""

from uuid import uuid4

from lastgood.encoding.layout import small
from lastgood_server.node.log import commands as ops
from tests.unit.cluster.service.rollback.leader import AHEAD_MS, shown

BEFORE = shown(AHEAD_MS + 1_500)


def trade(leader, **gold):
    contents = {name: small.content_of({"gold": amount}) for name, amount in gold.items()}
    parts = [ops.Tx(name, [(0, content)], size=len(content)) for name, content in contents.items()]
    return leader.one(ops.JointTx(parts, uuid4().hex)).tx_id
