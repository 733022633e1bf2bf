"""Converts the manual from GitHub's Markdown into the input of the site generator.

The site also contains every file of the repository that its pages link to, so it needs no URL of the repository.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

OUTSIDE_DIRECTORY: Final = "repository"  # the part of the site for files outside docs/
CONTENTS_PAGE: Final = Path("contents.md")  # docs/README.md, because the project's README is the first page
MERMAID_SCRIPT: Final = Path("mermaid", "mermaid.min.js")
IMAGE_SUFFIXES: Final = (".png", ".svg", ".jpg", ".gif")
FENCE: Final = re.compile(r" *(`{3,})")
LIST_MARKER: Final = re.compile(r"(?:[-*]|\d+\.) ")
LIST_INDENT: Final = 4
CODE_SPAN: Final = re.compile(r"(?P<ticks>`+).+?(?P=ticks)")
# Code is matched as well, so that something like `handlers[0](request)` is not taken for a link.
CODE_OR_LINK: Final = re.compile(rf"""{CODE_SPAN.pattern}|(?:(?<=\]\()|(?<=src="))(?P<path>[^\s)"#]+)""")


class BrokenLink(Exception):
    pass


def site_files(root: Path) -> dict[Path, bytes]:
    """Returns the content of each input file of the generator, by its path in the site."""
    files: dict[Path, bytes] = {}
    pending_sources = [*root.glob("README.md"), *sorted((root / "docs").rglob("*.md"))]
    while pending_sources:
        source = pending_sources.pop()
        path = site_path(root, source)
        if path in files:
            continue
        if source.suffix in IMAGE_SUFFIXES:
            files[path] = source.read_bytes()
            continue
        text, linked_sources = rewrite_links(root, source, as_markdown(root, source))
        if "\n```mermaid\n" in text:
            # The theme fetches Mermaid from a CDN unless the page has already loaded it.
            text += f'\n<script src="{os.path.relpath(MERMAID_SCRIPT, path.parent)}"></script>\n'
        files[path] = text.encode()
        pending_sources += linked_sources
    return files


def site_path(root: Path, source: Path) -> Path:
    if source == root / "README.md":
        return Path("README.md")
    if source == root / "docs" / "README.md":
        return CONTENTS_PAGE
    if source.is_relative_to(root / "docs"):
        path = source.relative_to(root / "docs")
    else:
        # The generator skips hidden files, such as .ci/run.
        path = Path(OUTSIDE_DIRECTORY, *(part.lstrip(".") for part in source.relative_to(root).parts))
    if source.is_dir():
        return path / "README.md"
    return path if source.suffix in (".md", *IMAGE_SUFFIXES) else path.with_name(f"{path.name}.md")


def as_markdown(root: Path, source: Path) -> str:
    """Returns a page as it is, a directory as a list of its files, and any other file as a code block."""
    if source.suffix == ".md":
        return "".join(to_python_markdown(source.read_text(encoding="utf-8")))
    header = f"---\nsearch:\n  exclude: true\n---\n\n# `{source.relative_to(root)}`\n\n"
    if source.is_dir():
        return header + "".join(
            f"- [`{file.name}`]({file.name})\n" for file in sorted(source.iterdir()) if file.is_file()
        )
    language = {".mjs": "js", ".mts": "ts"}.get(source.suffix, source.suffix[1:])
    return f"{header}``````{language}\n{source.read_text(encoding='utf-8').rstrip()}\n``````\n"


def to_python_markdown(text: str) -> Iterator[str]:
    """Yields the lines of a page, changed where Python-Markdown would render them differently from GitHub."""
    padding = ""
    for line, is_code in classify_lines(text):
        if line.startswith(" "):
            line = padding + line
        elif line.strip():
            marker = None if is_code else LIST_MARKER.match(line)
            padding = " " * (LIST_INDENT - marker.end()) if marker else ""
        if line.startswith("|") and not is_code:
            line = CODE_SPAN.sub(lambda code: code[0].replace("\\|", "|"), line)
        yield line


def classify_lines(text: str) -> Iterator[tuple[str, bool]]:
    """Yields each line, and whether it belongs to a fenced code block."""
    open_fence = ""
    for line in text.splitlines(keepends=True):
        fence = FENCE.match(line)
        yield line, bool(open_fence or fence)
        if fence and not open_fence:
            open_fence = fence[1]
        elif fence and len(fence[1]) >= len(open_fence):
            open_fence = ""


def rewrite_links(root: Path, source: Path, text: str) -> tuple[str, list[Path]]:
    """Returns the text with links that are valid in the site, and their targets. The generator checks the anchors."""
    targets: list[Path] = []
    directory = source if source.is_dir() else source.parent

    def rewrite(match: re.Match[str]) -> str:
        link = match["path"]
        if link is None or ":" in link:
            return match[0]
        target = (directory / link).resolve()
        if not (target.exists() and target.is_relative_to(root)):
            raise BrokenLink(f"{source.relative_to(root)} links to {link}, which does not exist in the repository")
        if (target / "README.md").exists():
            target /= "README.md"
        targets.append(target)
        return os.path.relpath(site_path(root, target), site_path(root, source).parent)

    lines = [line if is_code else CODE_OR_LINK.sub(rewrite, line) for line, is_code in classify_lines(text)]
    return "".join(lines), targets
