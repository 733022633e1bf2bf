"""Reads JSON into the nodes of PyYAML, which know their lines.

The YAML parser cannot do that. It rejects tabs and escaped surrogate pairs, and alters some characters in strings.
"""

import json
import re
from typing import Final

import yaml

_TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*"|[\[\]{}\n]|[^\s\[\]{},:]+')
_TAG_PREFIX: Final = "tag:yaml.org,2002:"


def compose_json(text: str) -> yaml.Node:
    """Returns the root node, in which each scalar is null or text. Raises JSONDecodeError."""
    json.loads(text)
    document = yaml.SequenceNode(f"{_TAG_PREFIX}seq", [])
    open_nodes: list[yaml.Node] = [document]
    line = 0
    for token in _TOKEN.findall(text):
        mark = yaml.Mark("", 0, line, 0, None, 0)
        if token == "\n":
            line += 1
        elif token == "[":
            open_nodes.append(yaml.SequenceNode(f"{_TAG_PREFIX}seq", [], mark))
        elif token == "{":
            open_nodes.append(yaml.MappingNode(f"{_TAG_PREFIX}map", [], mark))
        elif token in ("]", "}"):
            node = open_nodes.pop()
            if token == "}":
                node.value = list(zip(node.value[::2], node.value[1::2], strict=True))
            open_nodes[-1].value.append(node)
        else:
            tag = _TAG_PREFIX + ("null" if token == "null" else "str")
            open_nodes[-1].value.append(yaml.ScalarNode(tag, json.loads(token) if token[0] == '"' else token, mark))
    root: yaml.Node = document.value[0]
    return root
