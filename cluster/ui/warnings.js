// The costs and warnings of a rollback or its preview. Every dialog uses them, and they match `lastgood rollback`.
import { html } from "./html.js";
import { count, many } from "./format.js";

const NAMED = 3, SAVES_SHOWN = 20;

const firstFew = (texts, separator = ", ") => [...texts.slice(0, NAMED), ...(texts.length > NAMED ? ["…"] : [])].join(separator);

/** The SDK identifies itself as "lastgood (game-server 2.3.1, pid 812 on box)". */
const writerName = ({ client, address }) => `${client.replace(/^lastgood \((.*)\)$/, "$1")} (${address})`;

const byAuthors = (authors = []) => authors.some(({ program }) => program)
  && `: ${firstFew(authors.map((author) => `${count(author.count)} by ${author.program ?? "others"}`))}`;

export const RepairHint = () => html`<li>To keep the good changes, use <code>lastgood repair</code> instead.</li>`;

/** The costs of a selective rollback. */
export const Overwritten = ({ writes, at_most: atMost, authors, only }) => writes > 0 && html`
  <li>${atMost && "At most "}<b>${many(writes, "change")}</b>${only && ` to ${only}`} would be overwritten, good or bad${byAuthors(authors)}.</li>`;

/** The costs of a rollback of everything, which also deletes newer spaces. */
export const Undone = ({ changed, writes, authors, made, restored, deleted = [] }) => html`
  <li>${writes > 0
    ? html`<b>${many(writes, "change")}</b> since then would be undone, in ${many(changed, "space")}. That includes good changes.`
    : changed > 0 ? html`There have been no writes since then. <b>${many(changed, "space")}</b> would change.` : "No space that existed then has changed."}</li>
  ${byAuthors(authors) && html`<li>Changes by author${byAuthors(authors)}.</li>`}
  ${made > 0 && html`<li><b>${many(made, "space")}</b> created since would be deleted: ${firstFew(deleted)}</li>`}
  ${restored > 0 && html`<li>${many(restored, "space")} deleted since would be restored.</li>`}`;

const OneSided = ({ saves }) => html`
  <b>This rollback undoes only one side of ${many(new Set(saves.map((save) => save.tx_id)).size, "atomic save")}.</b>${" "}
  Traded items may be duplicated or lost. Use <code>lastgood repair</code>, or roll back both sides.
  <ul class="facts">
    ${saves.slice(0, SAVES_SHOWN).map((save) => html`
      <li title=${save.tx_id}>Undone in ${save.space}, remains in ${save.other ?? "another space"}</li>`)}
    ${saves.length > SAVES_SHOWN && html`<li>and ${count(saves.length - SAVES_SHOWN)} more</li>`}
  </ul>`;

/** `report`: the response to any rollback or dry run. `children`: an additional warning. */
export function Warnings({ report, children }) {
  const { one_sided: oneSided = [], writers = [], without = [], unknown_paths: unknownPaths, incomplete, notice } = report ?? {};
  const warnings = [
    children,
    oneSided.length > 0 && html`<${OneSided} saves=${oneSided} />`,
    report?.one_sided_complete === false && "Not all undone changes could be checked for atomic saves with other spaces.",
    writers.length > 0
      && `Still written to by ${firstFew(writers.map(writerName), "; ")}. If one of these is the faulty version, stop it, or it will corrupt the data again.`,
    notice && notice[0].toUpperCase() + notice.slice(1),
    unknownPaths && `No state has a value to compare at ${unknownPaths.join(", ")}.`,
    incomplete && `${many(incomplete, "space")} skipped because of a gap in the history.`,
    ...without.slice(0, NAMED).map((name) => `Not rolled back: ${name.includes(": ") ? name : `${name}: it has no good state`}`),
    without.length > NAMED && `and ${count(without.length - NAMED)} more skipped`,
  ].filter(Boolean);
  return warnings.length > 0 && html`<ul class="warnings">${warnings.map((warning) => html`<li class="warning">${warning}</li>`)}</ul>`;
}
