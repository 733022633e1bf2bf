"""Builds the manual's site in results/docs/site. `make docs` runs it in an environment that has the generator."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from docs.site.navigation import sections
from docs.site.pages import CONTENTS_PAGE, MERMAID_SCRIPT, BrokenLink, site_files

HERE: Final = Path(__file__).resolve().parent
ROOT: Final = HERE.parents[1]
BUILD_DIRECTORY: Final = ROOT / "results" / "docs"
MERMAID_PACKAGE: Final = Path(sys.prefix, "mermaid")  # unpacked there by `make docs`


def main() -> int:
    shutil.rmtree(BUILD_DIRECTORY, ignore_errors=True)
    files = site_files(ROOT)
    files[Path("style.css")] = (HERE / "style.css").read_bytes()
    files[MERMAID_SCRIPT] = (MERMAID_PACKAGE / "dist" / "mermaid.min.js").read_bytes()
    files[MERMAID_SCRIPT.with_name("LICENSE")] = (MERMAID_PACKAGE / "LICENSE").read_bytes()
    for path, content in files.items():
        destination = BUILD_DIRECTORY / "pages" / path
        destination.parent.mkdir(parents=True, exist_ok=True)
        destination.write_bytes(content)

    pages_by_section = sections(files[CONTENTS_PAGE].decode())
    navigation = [
        {"Overview": "README.md"},
        {"Contents": str(CONTENTS_PAGE)},
        *({title: pages} for title, pages in pages_by_section.items()),
    ]
    settings = (HERE / "zensical.yml").read_text(encoding="utf-8")
    settings_file = BUILD_DIRECTORY / "zensical.yml"
    settings_file.write_text(f"{settings}nav: {json.dumps(navigation)}\n", encoding="utf-8")
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--strict", "--config-file", settings_file])


if __name__ == "__main__":
    try:
        sys.exit(main())
    except BrokenLink as error:
        sys.exit(str(error))
