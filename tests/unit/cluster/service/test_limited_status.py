"""A token that is limited to prefixes learns no program names from the cluster status."""

import msgspec
import pytest

from lastgood import ArchiveStatus, DeployPeriod
from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.security.tokens import Prefixes
from lastgood_server.cluster.service.limited import _reply_without_foreign_names

ARCHIVE = ArchiveStatus(1, 2, deploys=[DeployPeriod("since", "until", ["shop 2"])])


@pytest.mark.parametrize("archive", [ARCHIVE, msgspec.to_builtins(ARCHIVE)], ids=["on the leader", "forwarded"])
def test_deploys_are_listed_without_their_programs(archive):
    responses = []
    _reply_without_foreign_names(Prefixes(("room-",), ()), responses.append, Answer(200, {"archive": archive}))
    assert responses[0].body["archive"].deploys == [DeployPeriod("since", "until", [])]
