"""Describes the result of `lastgood cluster restore`: what is missing or will be lost, and how to start the cluster."""

import os
from dataclasses import dataclass
from math import ceil
from pathlib import Path
from typing import Any, Final

from lastgood_server.cluster.answer import rfc3339
from lastgood_server.cluster.config import MIB, toml_value
from lastgood_server.node.archive.retention_tiers import DAY_MS, DEFAULT_DETAIL_RETENTION_MS, TIER_RETENTION_MS
from lastgood_server.node.log.results import UpdateInfo
from lastgood_server.tools.cli.cluster.restore_storage import MissingHistory, RestoredState, Save
from lastgood_server.tools.cli.output import (
    Output,
    duration_text,
    format_count,
    format_moment,
    shell_quote,
    size_text,
    warn,
)

NAMED_ITEMS_MAX: Final = 10  # in a warning; the JSON document lists all
# Two disks of the same nominal size differ slightly, and so do the default capacities of their archives.
SMALLER_ARCHIVE_RATIO: Final = 0.95


@dataclass(frozen=True, kw_only=True)
class RestoreReport:
    """`default_archive_bytes` is the capacity that the new node's archive has without the setting `archive_bytes`."""

    save: Save
    state: RestoredState
    target: Path
    cluster_id: str
    is_copy: bool
    default_archive_bytes: int
    now_ms: int

    def show(self, out: Output) -> None:
        warnings = [*self._history_warnings(), *self._update_warnings()]
        for warning in warnings:
            warn(warning)
        out.document(self._document(warnings), lambda: self._print_steps(out))

    def _document(self, warnings: list[str]) -> dict[str, Any]:
        state = self.state
        return {
            "cluster_id": self.cluster_id,
            "node": self.save.identity.node_id,
            "copy": self.is_copy,
            "saved_cluster_id": self.save.identity.cluster_id,
            "last_index": state.last_index,
            "last_entry_at": rfc3339(state.last_entry_ms),
            "spaces": state.space_count,
            "settings": self._settings(),
            "rolled_back_updates": [{"id": update.id, "label": update.label} for update in state.expired_updates],
            "open_updates": [{"id": update.id, "label": update.label} for update in state.open_updates],
            "missing_history": [
                {"space": gap.space, "since": _time_if_known(gap.since_ms), "until": _time_if_known(gap.until_ms)}
                for gap in state.missing_history
            ],
            "warnings": warnings,
        }

    def _settings(self) -> dict[str, str | bool]:
        """Returns the settings that the node needs, including those that preserve the saved cluster's retention."""
        limits = self.save.marker.archive
        settings: dict[str, str | bool] = {
            "id": self.save.identity.node_id,
            "cluster_id": self.cluster_id,
            "data": str(self.target),
            "join": True,
        }
        if self._has_smaller_archive:
            settings["archive_bytes"] = f"{ceil(self._needed_archive_bytes / MIB)}MiB"
        if limits.changes_ms != DEFAULT_DETAIL_RETENTION_MS:
            settings["archive_changes_ms"] = _age_setting(limits.changes_ms)
        if limits.age_ms_max is not None:
            settings["archive_age_ms_max"] = _age_setting(limits.age_ms_max)
        return settings

    @property
    def _needed_archive_bytes(self) -> int:
        return max(self.save.marker.archive.capacity_bytes, self.state.archive_bytes)

    @property
    def _has_smaller_archive(self) -> bool:
        bytes_min = max(SMALLER_ARCHIVE_RATIO * self.save.marker.archive.capacity_bytes, self.state.archive_bytes)
        return self.default_archive_bytes < bytes_min

    def _history_warnings(self) -> list[str]:
        warnings = self.save.mixture_warnings()
        limits = self.save.marker.archive
        if missing_history := self.state.missing_history:
            spaces = format_count(len(missing_history), "space")
            warnings.append(
                f"the cluster save lacks history of {spaces}: {_enumerate([*map(_gap_text, missing_history)])}"
            )
        if self._has_smaller_archive:
            warnings.append(
                f"on this disk, the archive is limited to {size_text(self.default_archive_bytes)} by default, but the "
                f"saved cluster allowed {size_text(limits.capacity_bytes)} and its history occupies "
                f"{size_text(self.state.archive_bytes)}. Set archive_bytes on every node, or history is thinned to fit"
            )
        elif 0 < limits.capacity_bytes < self.state.archive_bytes:
            warnings.append(
                f"the history occupies {size_text(self.state.archive_bytes)}, because it includes the changes from the "
                f"undo log, but the saved cluster allowed its archive only {size_text(limits.capacity_bytes)}. Omit "
                f'archive_bytes or set it to at least "{ceil(self.state.archive_bytes / MIB)}MiB", or history is '
                "thinned to fit"
            )
        age_ms = self.now_ms - self.save.marker.completed_ms
        if age_ms >= min(DAY_MS, limits.age_ms_max or DAY_MS):
            retention_days = min(ceil((age_ms + limits.changes_ms) / DAY_MS), TIER_RETENTION_MS[-1] // DAY_MS)
            erasure_advice = "" if limits.age_ms_max is None else ", and omit archive_age_ms_max, which erases history"
            warnings.append(
                f"the cluster save is {duration_text(age_ms / 1000)} old, and history ages by the clock: once the node "
                f"starts, it thins the changes that are older than {duration_text(limits.changes_ms / 1000)}. To keep "
                f'them, first set archive_changes_ms = "{retention_days}d"{erasure_advice}'
            )
        return warnings

    def _update_warnings(self) -> list[str]:
        warnings = []
        if expired_updates := self.state.expired_updates:
            warnings.append(
                "these updates were open in the cluster save and have been rolled back because their deadlines have "
                f"passed, even if they were confirmed later: {_enumerate([*map(_update_text, expired_updates)])}"
            )
        if open_updates := self.state.open_updates:
            warnings.append(
                "these updates are open, and will roll back at their deadlines, or sooner if the program that holds "
                "them does not reconnect. To keep them, confirm them with "
                f"`lastgood update confirm`: {_enumerate([*map(_update_text, open_updates)])}"
            )
        return warnings

    def _print_steps(self, out: Output) -> None:
        saved_id = self.save.identity.cluster_id
        relation = f"an independent copy of {saved_id}" if self.is_copy else f"the successor of {saved_id}"
        out.paragraph(
            f"Restored {format_count(self.state.space_count, 'space')} as cluster {self.cluster_id}, {relation}. The "
            f"last saved log entry is {self.state.last_index}, written at {_local_time(self.state.last_entry_ms)}."
        )
        out.say("")
        if self.is_copy:
            out.paragraph("To start it on this machine, with settings that retain its history, run:")
            out.say(f"     lastgood up --data {shell_quote(str(self.target))}")
            out.paragraph("To run it on servers instead:")
        out.paragraph("1. Put these settings in the node's configuration file:")
        for name, value in self._settings().items():
            out.say(f"     {name} = {toml_value(value)}")
        if os.geteuid() == 0:
            out.paragraph("   The files belong to root. Give them to the user that runs the node:")
            out.say(f"     chown -R lastgood: {shell_quote(str(self.target))}")
        if self.is_copy:
            out.paragraph("2. Give the node addresses, a CA and tokens of its own, and start it.")
        else:
            out.paragraph(
                f"2. Stop all nodes of {saved_id}. Install the certificates and tokens, which are not part of a "
                "cluster save, and start the node."
            )
        out.paragraph(
            f'3. Start each other member with cluster_id = "{self.cluster_id}", join = true, the same archive settings '
            "and an empty data directory; do not restore there. Then add it:"
        )
        out.say("     lastgood members add ID --raft HOST:PORT --bulk HOST:PORT \\")
        out.say("       --http URL --wait 1h")
        out.paragraph("4. Repeat any erasure of personal data that was made after the cluster save.")


def _enumerate(texts: list[str]) -> str:
    omitted_count = len(texts) - NAMED_ITEMS_MAX
    ending = f" and {omitted_count:,} more, which --json lists" if omitted_count > 0 else ""
    return ", ".join(texts[:NAMED_ITEMS_MAX]) + ending


def _update_text(update: UpdateInfo) -> str:
    return f"{update.label} (update {update.id})"


def _gap_text(gap: MissingHistory) -> str:
    since = f"from {_local_time(gap.since_ms)} " if gap.since_ms else ""
    return f"{gap.space} ({since}until {_local_time(gap.until_ms)})" if gap.until_ms else gap.space


def _time_if_known(at_ms: int) -> str | None:
    return rfc3339(at_ms) if at_ms else None


def _local_time(at_ms: int) -> str | None:
    return format_moment(rfc3339(at_ms))


def _age_setting(age_ms: int) -> str:
    return f"{age_ms // DAY_MS}d" if age_ms % DAY_MS == 0 else f"{ceil(age_ms / 1000)}s"
