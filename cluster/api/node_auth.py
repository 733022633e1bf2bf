"""Verifies that a forwarded request comes from a member of the cluster.

Each process generates a secret and sends it in the Raft handshake (`Hello.run`), so only members learn it. With TLS,
it is sent only to a peer whose certificate names the expected node. A forwarding node proves that it knows the
receiver's secret, so a client gains nothing by imitating the forwarding header.

Certificates alone would not be sufficient, because tokens without TLS are supported on loopback, and because TLS may be
terminated in front of the HTTP listener.
"""

import hmac

from lastgood_server.cluster.security.tokens import NODE_AUTH_SCHEME, membership_proof


class NodeAuthenticator:
    """Authenticates nodes that forward requests. `secret` is the secret of this process."""

    def __init__(self, node_id: str, secret: str) -> None:
        self._node_id = node_id
        self._secret = secret

    def is_member(self, sender: str, authorization: str) -> bool:
        """Returns whether the Authorization header proves that `sender` is a member."""
        scheme, _, proof = authorization.partition(" ")
        expected_proof = membership_proof(self._secret, sender=sender, receiver=self._node_id)
        is_valid = hmac.compare_digest(proof.strip().encode("utf-8", "surrogateescape"), expected_proof.encode())
        return is_valid and scheme.lower() == NODE_AUTH_SCHEME.lower()
