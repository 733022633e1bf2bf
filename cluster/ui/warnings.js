// The verdict, costs and warnings of a rollback. Every dialog uses them, and they match `lastgood rollback`.
import { html } from "./html.js";
import { clock } from "./store.js";
import { formatCount, formatExactTime, formatOnly, formatSize, pluralize } from "./format.js";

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

/** Says when the target was taken, because a label can be much older than the user assumes. */
export function SnapshotTime({ taken, first_taken: firstTaken }) {
  const time = (at) => html`<time datetime=${at} title=${at}>${formatExactTime(at, clock.now())}</time>`;
  if (firstTaken) return html`<p class="dim">The snapshots were taken from ${time(firstTaken)} to ${time(taken)}.</p>`;
  return taken && html`<p class="dim">The snapshot was taken at ${time(taken)}.</p>`;
}

/** Returns a phrase such as " by game 2.3 and others", or "" if no author is known. */
function byAuthors(authors) {
  const names = [...new Set(authors.map(({ program, by }) => program ?? by).filter(Boolean))];
  const hasMore = names.length > NAMES_SHOWN || boundOf(authors);
  const shownNames = [...names.slice(0, NAMES_SHOWN), ...(hasMore ? ["others"] : [])];
  return names.length ? ` by ${new Intl.ListFormat("en-GB").format(shownNames)}` : "";
}

/** Describes the discarded changes that the incident did not cause, which are probably valid. Returns "" if none are known. */
function describeUnrelated({ by_others: byOthers = 0, after_period: afterPeriod = 0, at_most: atMost, authors = [], only }, changedBy) {
  const upperBound = atMost ? "at most " : "";
  const bound = boundOf(authors) || upperBound;
  const others = authors.filter(({ program, by }) => (program || by) && by !== changedBy && !`${program} `.startsWith(`${changedBy} `));
  const othersCount = others.reduce((sum, { count }) => sum + count, 0);
  // The node matches authors by more rules than these, so they are named only if the numbers agree.
  if (changedBy && othersCount > 0 && othersCount === byOthers + afterPeriod) {
    return `${bound}${pluralize(othersCount, "change")}${byAuthors(others)}`;
  }
  return [
    byOthers > 0 && `${bound}${pluralize(byOthers, "change")} by other authors`,
    afterPeriod > 0 && `${only ? bound : upperBound}${pluralize(afterPeriod, "change")} made after the period`,
  ].filter(Boolean).join(" and ");
}

/** The part of a verdict that says what is lost. It promises nothing about a repair, whose result depends on its script. */
export function DiscardedChanges({ report, changedBy, isUndo }) {
  const { writes, at_most: atMost, authors = [] } = report;
  const unrelated = describeUnrelated(report, changedBy);
  return writes > 0 && html`${unrelated
    ? ` Also discards ${unrelated}.`
    : ` Discards ${atMost ? "at most " : ""}${pluralize(writes, "later change")}${byAuthors(authors)}, good or bad.`}${
    !isUndo && html` To keep valid changes, consider <code class="whole">lastgood repair</code>.`}`;
}

/** Begins the preview of a rollback of many spaces. `changedBy` is the author to which the request is limited, if any. */
export function Verdict({ report, changedBy, isUndo }) {
  const { changed, only, made: createdSince, restored } = report;
  const effects = [
    changed > 0 && `${only ? `Restores ${formatOnly(only)} in` : "Rolls back"} ${pluralize(changed, "space")}.`,
    createdSince > 0 && `Deletes ${pluralize(createdSince, "newer space")}.`,
    restored > 0 && `Restores ${pluralize(restored, "deleted space")}.`,
  ].filter(Boolean);
  return html`<p class="verdict"><b>${effects.join(" ") || "No space would be rolled back."}</b>
    <${DiscardedChanges} report=${report} changedBy=${changedBy} isUndo=${isUndo} /></p>`;
}

/** The folded list of facts that supports a verdict. */
export const Details = ({ isOpen, children }) => html`
  <details class="rest" open=${isOpen}><summary>Details</summary><ul class="facts">${children}</ul></details>`;

/** Says how many changes a selective rollback would overwrite. */
export const SelectiveRollbackCosts = ({ writes, at_most: atMost, authors, only }) => writes > 0 && html`
  <li>${atMost && "At most "}<b>${pluralize(writes, "change")}</b>
    ${only && ` to ${formatOnly(only)}`} would be overwritten, good or bad${authorBreakdown(authors)}.</li>`;

function describeUndoneWrites(writeCount, spaceCount, atMost) {
  const spaces = pluralize(spaceCount, "space");
  if (writeCount > 0) {
    return html`${atMost && "At most "}<b>${pluralize(writeCount, "change")}</b> since then would be undone, in ${spaces}.`;
  }
  if (spaceCount > 0) return html`There have been no writes since then. <b>${spaces}</b> would change.`;
  return "No space that existed then has changed.";
}

/** The costs of a rollback of everything, which also deletes newer spaces. */
export const FullRollbackCosts = ({ changed, writes, at_most: atMost, authors, made: createdSince, restored, deleted = [],
  deleted_bytes: deletedBytes }) => html`
  <li>${describeUndoneWrites(writes, changed, atMost)}</li>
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

/** `report` is the response to any rollback or dry run. */
export function Warnings({ report }) {
  const { one_sided: oneSided = [], writers = [], without: skipped = [], skipped: codes = {}, unknown_paths: unknownPaths, incomplete,
    notice } = report ?? {};
  const warnings = [
    ...(report?.warnings ?? []).filter((text) => !notice?.includes(text)),
    oneSided.length > 0 && html`<${OneSidedSaves} saves=${oneSided} isComplete=${report.one_sided_complete !== false} />`,
    report?.one_sided_complete === false && "Not all undone changes could be checked for atomic saves with other spaces.",
    writers.length > 0
      && `Still written to by ${
        joinFirstFew(writers.map(writerName), "; ")}. If one of these is the faulty program version, stop it, or it will corrupt the data again.`,
    notice && notice[0].toUpperCase() + notice.slice(1),
    unknownPaths && `No state has a value to compare at ${unknownPaths.join(", ")}.`,
    incomplete && `${pluralize(incomplete, "space")} skipped because of a gap in the history.`,
    ...skipped.slice(0, NAMES_SHOWN).map((line) => `Not rolled back: ${line}${Object.hasOwn(codes, line) ? ": it has no good state" : ""}`),
    skipped.length > NAMES_SHOWN && `and ${formatCount(skipped.length - NAMES_SHOWN)} more skipped`,
  ].filter(Boolean);
  return warnings.length > 0 && html`<ul class="warnings">${warnings.map((warning) => html`<li class="warning">${warning}</li>`)}</ul>`;
}
