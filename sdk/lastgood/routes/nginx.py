"""Writes the rules of a route as NGINX configuration, which sends each user to the same version as `Router` does.

`rules.py` defines cohorts and weights. A weight is measured in *parts* of 0.01 %, and `PARTS` is 100 %.
"""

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
    is read from `$cookie_<attribute>`. `spaces` is the name prefix of the users' spaces, as in `Router`. Raises
    ValueError for an invalid variable.
    """
    name = re.sub(r"[^A-Za-z0-9_]", "_", service)
    attrs = attrs or {}
    user_variable = _check_variable(user, "the user's id")
    # The blocks are built from the lowest priority to the highest. Each falls back to the result of the previous one.
    version_expression = _quote(rules.default)
    blocks = []
    if spaces:
        rows = [('""', '""'), (f'"~^{re.escape(spaces)}"', user_variable), ("default", f'"{spaces}{user_variable}"')]
        blocks.append(_block(f"map {user_variable} ${name}_space", rows))
        user_variable = f"${name}_space"
    if any(weight.parts for weight in rules.weights):
        blocks.append(_block(f"split_clients {user_variable} ${name}_share", _split_clients_rows(rules)))
        # An empty string also has a hash, which falls into the first share, so users without an ID bypass the split.
        version_expression = f"${name}_known"
        blocks.append(
            _block(
                f"map {user_variable} {version_expression}",
                [('""', _quote(rules.default)), ("default", f"${name}_share")],
            )
        )
    for index, cohort in reversed(list(enumerate(rules.cohorts))):
        attr = cohort.match.attr
        values = cohort.match.among
        source_variable = _check_variable(attrs.get(attr, f"$cookie_{attr}"), f"attribute {attr!r}")
        if attr == USER and attr not in attrs:
            source_variable = user_variable
            values = tuple(space_of(value, spaces) for value in values)
        rows = [("default", version_expression), *((_exact_pattern(value), _quote(cohort.target)) for value in values)]
        version_expression = f"${name}_cohort_{index}"
        blocks.append(_block(f"map {source_variable} {version_expression}", rows))
    blocks.append(_block(f'map "" ${name}_version', [("default", version_expression)]))
    if rules.targets is not None:
        urls = [(_exact_pattern(version), _quote(url)) for version, url in rules.targets.items()]
        blocks.append(_block(f"map ${name}_version ${name}_url", urls))
    return "\n".join(blocks)


def _split_clients_rows(rules: Rules) -> Iterator[tuple[str, str]]:
    remaining_parts = PARTS
    for weight in rules.weights:
        remaining_parts -= weight.parts
        if weight.parts:  # NGINX rejects a share of 0 %
            share = f"{weight.parts / 100:.2f}%" if remaining_parts else "*"
            yield share, _quote(weight.target)
            if not remaining_parts:
                return
    yield "*", _quote(rules.default)


def _check_variable(variable: str, purpose: str) -> str:
    if VARIABLE.match(variable) is None:
        raise ValueError(f"{variable!r} for {purpose} is not an NGINX variable such as $cookie_user")
    return variable


def _exact_pattern(value: str) -> str:
    """Returns a regular expression for exactly this value, because NGINX ignores case in the plain keys of a map."""
    return _quote(f"~^{re.escape(value)}\\z")


def _quote(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _block(directive: str, rows: Iterable[tuple[str, str]]) -> str:
    return f"{directive} {{\n" + "".join(f"    {key} {value};\n" for key, value in rows) + "}\n"
