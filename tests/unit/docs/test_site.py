"""The input of the site generator has the links, lists and navigation of the Markdown pages."""

from pathlib import Path

import pytest

from docs.site.navigation import sections
from docs.site.pages import BrokenLink, site_files


def convert(root: Path, sources: dict[str, str]) -> dict[str, str]:
    for name, text in sources.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return {str(path): content.decode() for path, content in site_files(root.resolve()).items()}


def test_linked_files_outside_the_manual_become_pages(tmp_path: Path) -> None:
    sources = {
        "docs/guide.md": "[a](../README.md#usage) [b](../examples)",
        "docs/images/demo.svg": "<svg/>",
        "README.md": '[c](docs/guide.md) <img src="docs/images/demo.svg"> [d](https://example.com/a.md)',
        "examples/repair.py": "steps[0](state)\n",
        "unlinked.md": "",
    }
    pages = convert(tmp_path, sources)
    assert pages.pop("guide.md") == "[a](README.md#usage) [b](repository/examples/README.md)"
    readme = '[c](guide.md) <img src="images/demo.svg"> [d](https://example.com/a.md)'
    assert pages.pop("README.md") == readme
    assert "[`repair.py`](repair.py.md)" in pages.pop("repository/examples/README.md")
    assert "```py\nsteps[0](state)\n```" in pages.pop("repository/examples/repair.py.md")
    assert pages == {"images/demo.svg": "<svg/>"}


def test_readme_is_the_first_page_and_links_to_the_contents(tmp_path: Path) -> None:
    pages = convert(tmp_path, {"README.md": "[manual](docs/README.md)", "docs/README.md": "# Contents"})
    assert pages == {"README.md": "[manual](contents.md)", "contents.md": "# Contents"}


def test_only_pages_with_a_diagram_load_the_local_copy_of_mermaid(tmp_path: Path) -> None:
    page = "# Raft\n\n```mermaid\nflowchart LR\n```\n"
    pages = convert(tmp_path, {"docs/internals/raft.md": page, "docs/guide.md": "# Guide\n"})
    script = '\n<script src="../mermaid/mermaid.min.js"></script>\n'
    assert pages == {"internals/raft.md": page + script, "guide.md": "# Guide\n"}


def test_link_to_a_missing_file_fails(tmp_path: Path) -> None:
    with pytest.raises(BrokenLink, match=r"docs/guide\.md links to \.\./gone\.py"):
        convert(tmp_path, {"docs/guide.md": "`steps[0](state)` and [a](../gone.py)"})


def test_nested_blocks_and_pipes_are_converted_for_python_markdown(tmp_path: Path) -> None:
    page = "- a\n  - b\n\n1. c\n\n   ```\n   d\n   ```\n\n| `e\\|f` | g\\|h |\n\n```\n- i\n  j\n```\n"
    expected = "- a\n    - b\n\n1. c\n\n    ```\n    d\n    ```\n\n| `e|f` | g\\|h |\n\n```\n- i\n  j\n```\n"
    assert convert(tmp_path, {"docs/guide.md": page}) == {"guide.md": expected}


def test_navigation_follows_the_lists_and_tables_of_the_contents_page() -> None:
    page = (
        "## Start\n\nSee [backups](backup.md).\n\n1. The [tutorial](tutorial.md), and its [end](other.md#end).\n\n"
        "## More\n\n| Part | Pages |\n| --- | --- |\n| Run | [backups](backup.md), [again](tutorial.md) |\n"
    )
    assert sections(page) == {"Start": [{"Tutorial": "tutorial.md"}], "Run": [{"Backups": "backup.md"}]}
