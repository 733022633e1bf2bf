"""The output of `lastgood changed --fields`."""

from __future__ import annotations

import shutil
import textwrap

from lastgood.answers import ChangedFields, FieldFinding
from lastgood_server.tools.cli.client import REFUSED, Client
from lastgood_server.tools.cli.output import Output, shell_word
from lastgood_server.tools.cli.state import tell_other_authors

SUGGESTIONS_MAX = 3


def show_fields(client: Client, report: ChangedFields, prefix: str, limit: int) -> None:
    """Exits with REFUSED if history is missing, or if none of the saves could be examined."""
    client.out.document(report, lambda: _print_report(client, report, prefix, limit))
    has_gap = any(skipped.reason == "gap" for skipped in report.not_examined)
    if has_gap or (report.not_examined and not report.sampled):
        raise SystemExit(REFUSED)


def _print_report(client: Client, report: ChangedFields, prefix: str, limit: int) -> None:
    out = client.out
    _paragraph(out, report.summary)
    tell_other_authors(out, report.other_authors)
    if rows := (report.unusual or report.changed)[:limit]:
        out.say("")
        counts = _count_headings(report)
        cells = [(row.path, row.change, *(row.saves, row.baseline_saves)[: len(counts)], _example(row)) for row in rows]
        out.table(["field", "unusual change" if report.unusual else "change", *counts, "example"], cells)
    if report.new_fields:
        _paragraph(out, f"New field{'s' if len(report.new_fields) > 1 else ''}: {', '.join(report.new_fields)}")
    if report.notes:
        out.say("")
    for note in report.notes:
        _paragraph(out, note)
    for row in report.unusual[: min(limit, SUGGESTIONS_MAX)]:
        out.say("")
        _suggest(client, report, prefix, row)


def _suggest(client: Client, report: ChangedFields, prefix: str, row: FieldFinding) -> None:
    words = ["lastgood", "rollback", "--prefix", prefix]
    if row.where is not None:
        words += ["--where", row.where]
    elif report.before is not None:
        words.append(report.before)
    if report.by and not (prefix and row.where):  # without a prefix, a condition could match other services too
        words += ["--by", report.by]
    is_whole_state = row.path == "*" and row.where is None  # `--only '*'` would not restore lost members
    if not is_whole_state:
        words += ["--only", row.path]
    elif not report.by:
        words.append("--keep-new")
    words += [*(["--cluster", client.cluster] if client.cluster else []), "--dry-run"]
    client.out.say(f"Preview a rollback: {' '.join(map(shell_word, words))}")
    if row.where is None:
        warning = "No condition expresses this change, so undamaged values would be rolled back too."
        _paragraph(client.out, f"{warning} To keep them, use `lastgood repair`.")
    elif row.baseline_saves:
        _paragraph(client.out, "The baseline has this change too, so the condition may also match valid values.")


def _count_headings(report: ChangedFields) -> list[str]:
    if report.baseline == "none":
        return ["saves"]
    if report.baseline == "versions" and len(report.baseline_programs) == 1:
        versions = [name.replace("/", " ").rpartition(" ")[2] for name in (report.by or "", *report.baseline_programs)]
        if versions[0] != versions[1] and all(0 < len(version) <= 10 and version.isprintable() for version in versions):
            return versions
    return ["saves", "baseline"]


def _example(row: FieldFinding) -> str | None:
    if (example := row.example) is None:
        return None
    values = " → ".join(filter(None, (example.before, example.after)))
    return f"{example.space}: {values}" if values else f"{example.space}@lvc:{example.lvc}"


def _paragraph(out: Output, text: str) -> None:
    columns = shutil.get_terminal_size().columns
    for line in textwrap.wrap(text, columns, break_on_hyphens=False) if out.terminal else [text]:
        out.say(line)
