// The costs and warnings of a rollback or its preview. Every dialog uses them, and they match `lastgood rollback`.
import { html } from "./html.js";
import { clock } from "./store.js";
import { formatCount, formatExactTime, formatSize, pluralize } from "./format.js";

const NAMES_SHOWN = 3;
const SAVES_SHOWN = 20;

const joinFirstFew = (texts, separator = ", ") =>
  [...texts.slice(0, NAMES_SHOWN), ...(texts.length > NAMES_SHOWN ? ["…"] : [])].join(separator);

/** The SDK identifies itself as "lastgood (game-server 2.3.1, pid 812 on box)". */
const writerName = ({ client, address }) => `${client.replace(/^lastgood \((.*)\)$/, "$1")} (${address})`;

/** If some changes have no known author, every count by author is a lower bound. */
const boundOf = (authors = []) => (authors.some(({ program, by }) => !program && !by) ? "at least " : "");

/** Describes one of the `authors` of a report, as in "at least 3 by game 2.3". */
export function describeAuthor({ count, program, by }, authors, format = formatCount) {
  const name = program ?? by;
  return name ? `${boundOf(authors)}${format(count)} by ${name}` : `${format(count)} by others`;
}

const authorBreakdown = (authors = []) => authors.some(({ program }) => program)
  && `: ${joinFirstFew(authors.map((author) => describeAuthor(author, authors)))}`;

export const RepairHint = () => html`<li>If some of the changes were valid, <code>lastgood repair</code> is the better choice.</li>`;

/** Says when the target was taken, because a label can be much older than the user assumes. */
export function SnapshotTime({ taken, first_taken: firstTaken }) {
  const time = (at) => html`<time datetime=${at} title=${at}>${formatExactTime(at, clock.now())}</time>`;
  if (firstTaken) return html`<li>The snapshots were taken from ${time(firstTaken)} to ${time(taken)}.</li>`;
  return taken && html`<li>The snapshot was taken at ${time(taken)}.</li>`;
}

/** Leads with the changes that the incident did not cause, because they are probably valid. */
function UnrelatedChanges({ by_others: byOthers, after_period: afterPeriod, authors, only }) {
  const amounts = [
    byOthers > 0 && `${boundOf(authors)}${pluralize(byOthers, "change")} by other authors`,
    afterPeriod > 0 && `${only ? boundOf(authors) : ""}${pluralize(afterPeriod, "change")} made after the period`,
  ].filter(Boolean);
  return amounts.length > 0 && html`<li>This rollback would discard <b>${amounts.join(" and ")}</b>.</li>`;
}

/** Says how many changes a selective rollback would overwrite. */
export const SelectiveRollbackCosts = ({ writes, at_most: atMost, authors, only, ...report }) => writes > 0 && html`
  <${UnrelatedChanges} ...${report} authors=${authors} only=${only} />
  <li>${atMost && "At most "}<b>${pluralize(writes, "change")}</b>
    ${only && ` to ${only}`} would be overwritten, good or bad${authorBreakdown(authors)}.</li>`;

function describeUndoneWrites(writeCount, spaceCount) {
  const spaces = pluralize(spaceCount, "space");
  if (writeCount > 0) {
    return html`<b>${pluralize(writeCount, "change")}</b> since then would be undone, in ${spaces}. That includes good changes.`;
  }
  if (spaceCount > 0) return html`There have been no writes since then. <b>${spaces}</b> would change.`;
  return "No space that existed then has changed.";
}

/** The costs of a rollback of everything, which also deletes newer spaces. */
export const FullRollbackCosts = ({ changed, writes, authors, made: createdSince, restored, deleted = [],
  deleted_bytes: deletedBytes }) => html`
  <li>${describeUndoneWrites(writes, changed)}</li>
  ${authorBreakdown(authors) && html`<li>Changes by author${authorBreakdown(authors)}.</li>`}
  ${createdSince > 0 && html`
    <li><b>${pluralize(createdSince, "space")}</b> created since would be deleted: ${joinFirstFew(deleted)}</li>`}
  ${deletedBytes > 0 && html`<li>The deleted spaces occupy ${formatSize(deletedBytes)} for up to a week.</li>`}
  ${restored > 0 && html`<li>${pluralize(restored, "space")} deleted since would be restored.</li>`}`;

const OneSidedSaves = ({ saves, isComplete }) => html`
  <b>This rollback undoes only one side of ${!isComplete && "at least "}${
    pluralize(new Set(saves.map((save) => save.tx_id)).size, "atomic save")}.</b>${" "}
  Traded items may be duplicated or lost. Use <code>lastgood repair</code>, or roll back both sides.
  <ul class="facts">
    ${saves.slice(0, SAVES_SHOWN).map((save) => html`
      <li title=${save.tx_id}>Undone in ${save.space}, remains in ${save.other ?? "another space"}</li>`)}
    ${saves.length > SAVES_SHOWN && html`<li>and ${formatCount(saves.length - SAVES_SHOWN)} more</li>`}
  </ul>`;

/** `report` is the response to any rollback or dry run, and `children` is an optional additional warning. */
export function Warnings({ report, children }) {
  const { one_sided: oneSided = [], writers = [], without: skipped = [], unknown_paths: unknownPaths, incomplete, notice } = report ?? {};
  const warnings = [
    children,
    ...(report?.warnings ?? []).filter((text) => !notice?.includes(text)),
    oneSided.length > 0 && html`<${OneSidedSaves} saves=${oneSided} isComplete=${report.one_sided_complete !== false} />`,
    report?.one_sided_complete === false && "Not all undone changes could be checked for atomic saves with other spaces.",
    writers.length > 0
      && `Still written to by ${
        joinFirstFew(writers.map(writerName), "; ")}. If one of these is the faulty program version, stop it, or it will corrupt the data again.`,
    notice && notice[0].toUpperCase() + notice.slice(1),
    unknownPaths && `No state has a value to compare at ${unknownPaths.join(", ")}.`,
    incomplete && `${pluralize(incomplete, "space")} skipped because of a gap in the history.`,
    ...skipped.slice(0, NAMES_SHOWN).map((name) => `Not rolled back: ${name.includes(": ") ? name : `${name}: it has no good state`}`),
    skipped.length > NAMES_SHOWN && `and ${formatCount(skipped.length - NAMES_SHOWN)} more skipped`,
  ].filter(Boolean);
  return warnings.length > 0 && html`<ul class="warnings">${warnings.map((warning) => html`<li class="warning">${warning}</li>`)}</ul>`;
}
