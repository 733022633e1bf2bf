"""Writes the rules of a route as NGINX configuration, which sends each user to the same version as `Router` does."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from lastgood.api.shares import PARTS
from lastgood.routes.rules import USER, Rules, space_of

VARIABLE: Final = re.compile(r"\$[A-Za-z0-9_]+\Z")


def render(
    rules: Rules,
    service: str,
    *,
    user: str = "$cookie_user",
    attrs: Mapping[str, str] | None = None,
    spaces: str = "",
) -> str:
    """Returns text for the `http` block. It sets `$SERVICE_version`, and `$SERVICE_url` if the rules have URLs.

    `user` and `attrs` name the NGINX variables with the user's id and attributes. An attribute that is not in `attrs`
    is read from `$cookie_<attribute>`. `spaces`: see `Router`. Raises ValueError for an invalid variable.
    """
    name = re.sub(r"[^A-Za-z0-9_]", "_", service)
    attrs = attrs or {}
    who = _checked(user, "the user's id")
    chosen = _quoted(rules.default)
    blocks = []
    if spaces:
        rows = [('""', '""'), (f'"~^{re.escape(spaces)}"', who), ("default", f'"{spaces}{who}"')]
        blocks.append(_block(f"map {who} ${name}_space", rows))
        who = f"${name}_space"
    if any(weight.parts for weight in rules.weights):
        blocks.append(_block(f"split_clients {who} ${name}_share", _shares(rules)))
        # An empty text has a hash too, which lies in the first share. So users without an id are handled before.
        chosen = f"${name}_known"
        blocks.append(_block(f"map {who} {chosen}", [('""', _quoted(rules.default)), ("default", f"${name}_share")]))
    for at, cohort in reversed(list(enumerate(rules.cohorts))):
        attr, among = cohort.match.attr, cohort.match.among
        source = _checked(attrs.get(attr, f"$cookie_{attr}"), f"attribute {attr!r}")
        if attr == USER and attr not in attrs:
            source, among = who, tuple(space_of(value, spaces) for value in among)
        rows = [("default", chosen), *((_exactly(value), _quoted(cohort.target)) for value in among)]
        chosen = f"${name}_cohort_{at}"
        blocks.append(_block(f"map {source} {chosen}", rows))
    blocks.append(_block(f'map "" ${name}_version', [("default", chosen)]))
    if rules.targets is not None:
        urls = [(_exactly(version), _quoted(url)) for version, url in rules.targets.items()]
        blocks.append(_block(f"map ${name}_version ${name}_url", urls))
    return "\n".join(blocks)


def _shares(rules: Rules) -> Iterator[tuple[str, str]]:
    left = PARTS
    for weight in rules.weights:
        left -= weight.parts
        if weight.parts:  # NGINX refuses a share of nothing
            share = f"{weight.parts / 100:.2f}%" if left else "*"
            yield share, _quoted(weight.target)
            if not left:
                return
    yield "*", _quoted(rules.default)


def _checked(variable: str, what: str) -> str:
    if VARIABLE.match(variable) is None:
        raise ValueError(f"{variable!r} for {what} is not an NGINX variable such as $cookie_user")
    return variable


def _exactly(value: str) -> str:
    """Matches the exact text: NGINX ignores case in plain keys of a map."""
    return _quoted(f"~^{re.escape(value)}\\z")


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _block(head: str, rows: Iterable[tuple[str, str]]) -> str:
    return f"{head} {{\n" + "".join(f"    {key} {value};\n" for key, value in rows) + "}\n"
