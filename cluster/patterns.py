"""Replaces the regular expressions in msgspec's validation errors with descriptions."""

from collections.abc import Mapping
from typing import Any, get_args


def describe_patterns(message: str, rules: Mapping[Any, str]) -> str:
    """`rules` maps types of the form `Annotated[str, Meta(pattern=...)]` to what they accept, in words."""
    for annotation, rule in rules.items():
        pattern = get_args(annotation)[1].pattern
        message = message.replace(f"`str` matching regex {pattern!r}", rule)
    return message
