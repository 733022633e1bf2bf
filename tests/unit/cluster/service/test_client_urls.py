"""A node learns the URLs that its peers advertise, because it may itself reach them through proxies."""

from types import SimpleNamespace

from lastgood_server.cluster.config import NodeConfig, Peer
from lastgood_server.cluster.consensus.member_addresses import MemberAddressResolver
from lastgood_server.cluster.service.peers.reachability import Reachability

REPORT = {"type": "links", "links": [], "faults": []}


def test_advertised_url_outlives_the_connection_but_not_a_change_of_address() -> None:
    peer_urls = {"n2": "http://proxy:1", "n3": "http://n3:7801", "n4": "http://proxy:2"}
    replica = SimpleNamespace(connected_peer_ids=[])
    reachability = Reachability(replica, SimpleNamespace(url_of=peer_urls.get, advertised_url=None), None)
    reachability.on_note("n2", REPORT | {"url": "http://n2:7801"})
    reachability.on_note("n3", REPORT | {"url": "http://n3:7801"})
    reachability.on_note("n4", REPORT)  # an older release
    reachability.on_link("n2")
    assert [*map(reachability.client_url_of, peer_urls)] == ["http://n2:7801", None, None]
    peer_urls["n2"] = "http://moved:7801"
    assert reachability.client_url_of("n2") is None


def test_listen_address_is_not_advertised() -> None:
    own_entry = Peer("n1", "127.0.0.1:1", "127.0.0.1:2", "http://127.0.0.1:3")
    assert MemberAddressResolver(NodeConfig("n1", "/data")).advertised_url is None
    assert MemberAddressResolver(NodeConfig("n1", "/data", peers=(own_entry,))).advertised_url == own_entry.http
