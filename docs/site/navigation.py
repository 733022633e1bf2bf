"""Derives the navigation of the site from the lists and tables of docs/README.md."""

import re
from typing import Final

HEADING: Final = re.compile(r"##+ (.+)")
ROW_TITLE: Final = re.compile(r"\| ([^|\[]+) \|")
LIST_OR_TABLE_LINE: Final = re.compile(r"[-*|] |\d+\. | +\S")
PAGE_LINK: Final = re.compile(r"\[([^]]+)\]\(([^)#:]+\.md)\)")


def sections(contents_page: str) -> dict[str, list[dict[str, str]]]:
    """Returns the titles and paths of the pages in each section. A page belongs to the first section that lists it.

    A section begins at a heading, or at a table row whose first cell has no link.
    """
    pages_by_section: dict[str, list[dict[str, str]]] = {}
    listed_paths: set[str] = set()
    heading = "Contents"
    for line in contents_page.splitlines():
        if match := HEADING.match(line):
            heading = match[1]
        if not LIST_OR_TABLE_LINE.match(line):
            continue
        row_title = ROW_TITLE.match(line)
        section = row_title[1] if row_title else heading
        for text, path in PAGE_LINK.findall(line):
            if path not in listed_paths:
                listed_paths.add(path)
                title = text[0].upper() + text[1:]
                pages_by_section.setdefault(section, []).append({title.replace("`", ""): path})
    return pages_by_section
