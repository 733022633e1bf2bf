"""A token for each role, and the headers that present it."""

import hashlib

from lastgood_server.cluster.security.tokens import parse_tokens, token_line

TOKENS = {"read": "tok-r-\u00e9", "write": "tok-w", "admin": "tok-a"}
GAME = parse_tokens(token_line(TOKENS["write"], "write", "game", ["spaces=room-"]), "tokens")


def table(*roles):
    lines = [f"{role} {hashlib.sha256(TOKENS[role].encode()).hexdigest()} {role}" for role in roles or TOKENS]
    return parse_tokens("\n".join(lines), "tokens")


def bearer(role, scheme="Bearer"):
    return {} if role is None else {"Authorization": f"{scheme} {TOKENS[role]}"}
