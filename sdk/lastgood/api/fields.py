"""The request and response for comparing the saves of one program version with those of another.

`operation.py` defines the base classes (`Question` is a read) and `reach`, the access of restricted tokens.
"""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from lastgood.api.operation import Moment, Question, Role, SpacePrefix, operation

Baseline = Literal["versions", "authors", "earlier", "none"]


class FieldExample(Struct, frozen=True):
    """One save that shows a change.

    lvc: Version that the save created.
    before: The value before the save, abbreviated for display. Empty if the save did not change it.
    after: The value after the save, abbreviated for display. Empty if the expected change is missing.
    """

    space: str
    lvc: int
    before: str
    after: str
    uid: int | None = None


class FieldFinding(Struct, frozen=True):
    """One kind of change to a field.

    path: The field, in the form that `only` of a rollback accepts. `*` alone stands for the whole state.
    change: Description of the change. Its wording may differ between releases.
    saves: Number of sampled saves with this change.
    baseline_saves: Number of sampled saves of the baseline with this change.
    example: One of the examined saves; null if the finding is that the change has become rarer.
    where: Condition that selects the affected values in a rollback; null if no condition can express it.
    """

    path: str
    change: str
    saves: int
    baseline_saves: int
    example: FieldExample | None = None
    where: str | None = None


class NotExamined(Struct, frozen=True):
    """Spaces in which some saves could not be examined.

    reason: `gap`, `thinned`, `sqlite`, `raw` or `too_large`.
    count: Number of such spaces that the sample encountered.
    spaces: Up to 100 of their names.
    """

    reason: str
    count: int
    spaces: list[str]


class ChangedFields(Struct, frozen=True, kw_only=True):
    """What a sample of saves did to the fields, compared with a baseline. It is a lead, not a verdict.

    by: The program or token that was examined; null for all saves of the period.
    cluster: In a fleet, the one cluster that was examined.
    programs: Authors of the examined saves, most frequent first.
    saves: Number of its saves in the period.
    sampled: Number of these saves that were examined.
    baseline: What they were compared with: other `versions` of the program, other `authors`, `earlier` saves, or
        `none`.
    baseline_programs: Authors of the baseline, most frequent first.
    baseline_sampled: Number of saves of the baseline that were examined.
    summary: These numbers as a sentence.
    before: The instant before the first of its saves in the period (RFC 3339); null if there was none.
    last: The time of the last of its saves in the period (RFC 3339); null if there was none.
    deleted: Number of spaces that it deleted in the period, or that an unknown author deleted between its saves.
    saved_earlier: Whether saves by the same author were found before the period.
    unusual: Up to 20 fields, most unusual first.
    changed: If nothing is unusual or there is no baseline, the 20 fields that changed most often.
    new_fields: Up to 20 fields that the baseline does not have.
    not_examined: Spaces that could not be examined, by reason.
    notes: The limitations of this result, as sentences.
    other_authors: If there was no matching save, the programs and tokens that did save in the period.
    """

    by: str | None
    cluster: str | None
    programs: list[str]
    saves: int
    sampled: int
    baseline: Baseline
    baseline_programs: list[str]
    baseline_sampled: int
    summary: str
    before: str | None
    last: str | None = None
    deleted: int | None = None
    saved_earlier: bool
    unusual: list[FieldFinding]
    changed: list[FieldFinding]
    new_fields: list[str]
    not_examined: list[NotExamined]
    notes: list[str]
    other_authors: list[str]


@operation("GET", "/v1/changes/fields", Role.READ, ChangedFields, "not_found", "too_large", reach="named")
class GetChangedFields(Question, kw_only=True):
    """Compares a sample of saves with those of the previous version, and returns the fields that changed unusually.

    prefix: Name prefix of the spaces.
    since: Start of the period (RFC 3339).
    until: End of the period (RFC 3339). Defaults to now, as does a future time.
    changed_by: The program or token to examine. Without it, the period is compared with the time before it.
    progress_key: A unique text with which `GET /v1/rollbacks/progress` on the same node reports the progress.
    """

    prefix: SpacePrefix = ""
    since: Moment
    until: Moment | None = None
    changed_by: Annotated[str, Meta(min_length=1, max_length=256)] | UnsetType = UNSET
    progress_key: Annotated[str, Meta(min_length=1, max_length=256)] | UnsetType = UNSET
