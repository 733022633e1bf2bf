// A SQLite database at one moment: the rows of its tables beside those of now, or what a query finds.
import { html, useState } from "./html.js";
import { ask, json, spacePath } from "./session.js";
import { useLoad } from "./store.js";
import { count, many } from "./format.js";
import { Waiting } from "./parts.js";
import { line } from "./tree.js";

const ROWS = 500, COMPARED = 10;
const TABLES = "select name from sqlite_master where type = 'table' and name not glob 'sqlite_*' order by name";
const COLUMNS = "select name, pk from pragma_table_info(?) order by pk";
const quoted = (name) => `"${name.replaceAll('"', '""')}"`;
const same = (a, b) => json(a) === json(b);

const sql = (space, at, query, signal, params = []) =>
  ask("POST", spacePath(space, "/sql"), { signal, body: { query, params, limit: ROWS, at: at === "live" ? null : at } });

/** `{columns, rows, more}` in order of the primary key, and `keys`, its columns; nothing where there is no such table. */
async function rowsAt(space, at, table, signal) {
  const columns = (await sql(space, at, COLUMNS, signal, [table])).rows;
  if (!columns.length) return { columns: [], rows: [], more: false, keys: [] };
  const keys = columns.filter(([, place]) => place).map(([name]) => name);
  const order = keys.length ? ` order by ${keys.map(quoted)}` : "";
  return { keys, ...await sql(space, at, `select * from ${quoted(table)}${order}`, signal) };
}

const countAt = async (space, at, table, signal) =>
  (await sql(space, at, `select count(*) from ${quoted(table)}`, signal)).rows[0][0];

/**
 * The table then and now as one: `{columns, rows: [{then, now, sure}], counts, more}`, joined by the primary key. Of a long one
 * these are the first rows, and `counts` says how many there were then and are now. `sure`: a row that is on one side only
 * is not on the other, since later ones are on both.
 */
async function compared(space, at, table, signal) {
  const then = await rowsAt(space, at, table, signal);
  const now = at === "live" ? then : await rowsAt(space, "live", table, signal);
  const columns = [...new Set([...then.columns, ...now.columns])];
  const found = new Map();
  for (const [side, answer] of Object.entries({ then, now })) {
    const places = columns.map((name) => answer.columns.indexOf(name));
    const key = then.keys.length ? then.keys.map((name) => answer.columns.indexOf(name)) : places;
    for (const row of answer.rows) {
      let name = json(key.map((place) => row[place]));
      while (found.get(name)?.[side]) name += "'";  // the same row twice, in a table without a key
      found.set(name, { ...found.get(name), [side]: places.map((place) => row[place]) });
    }
  }
  const rows = [...found.values()], more = then.more || now.more;
  for (const side of ["then", "now"]) {
    const order = rows.filter((row) => row[side]);  // by the key
    const last = then.keys.length ? order.findLastIndex((row) => row.then && row.now) : -1;
    order.forEach((row, place) => row.sure = !more || place < last);
  }
  const here = (side, name) => side.columns.length ? countAt(space, name, table, signal) : 0;
  const counts = more && at !== "live" ? await Promise.all([here(then, at), here(now, "live")]) : null;
  return { columns, rows, counts, more };
}

const differs = ({ then, now, sure }) => then && now ? !same(then, now) : sure;

/** How many rows differ from now, as `[[table, rows]]`; of a long table, and of many, so many at least: `more`. */
export async function changedRows(space, at, signal) {
  const lists = await Promise.all([at, "live"].map((one) => sql(space, one, TABLES, signal)));
  const names = [...new Set(lists.flatMap(({ rows }) => rows.map(([name]) => name)))];
  const found = [];
  let more = names.length > COMPARED;
  for (const table of names.slice(0, COMPARED)) {
    const { rows, counts } = await compared(space, at, table, signal);
    const changed = Math.max(rows.filter(differs).length, counts ? Math.abs(counts[0] - counts[1]) : 0);
    more ||= !!counts;
    if (changed) found.push([table, changed]);
  }
  return { tables: found, more };
}

const shown = (value) => value === undefined ? "" : value === null ? html`<span class="dim">null</span>` : line(String(value));

/** One row, and what became of it. */
function Row({ row: { then, now, sure } }) {
  const changed = then && now && !same(then, now);
  const sign = changed ? "changed" : !sure || (then && now) ? "" : then ? "gone" : "new";
  return html`<tr class=${sign === "gone" ? "then" : ""}>
    <td class="dim">${sign}</td>
    ${(then ?? now).map((value, at) => changed && !same(value, now[at])
      ? html`<td><span class="then">${shown(value)}</span> → ${shown(now[at])}</td>`
      : html`<td>${shown(value)}</td>`)}
  </tr>`;
}

const Rows = ({ columns, children }) => html`<div class="wide"><table class="rows">
  <thead><tr>${columns.map((name) => html`<th>${name}</th>`)}</tr></thead><tbody>${children}</tbody></table></div>`;

function Table({ space, at, table, lvc }) {
  const [all, setAll] = useState(at === "live");
  const { value, problem } = useLoad((signal) => compared(space, at, table, signal), [space, at, table, lvc]);
  if (!value) return html`<${Waiting} problem=${problem} />`;
  const differ = value.rows.filter(differs);
  const said = differ.length ? `${many(differ.length, "row")} changed since then` : "The same as now";
  const rows = all ? value.rows : differ;
  return html`
    ${at === "live" && value.more && html`<p class="dim">The first ${ROWS} rows</p>`}
    ${at !== "live" && html`<p>
      ${value.counts
        ? `${many(value.counts[0], "row")} then, ${count(value.counts[1])} now. Of the first ${ROWS}: ${said.toLowerCase()}.`
        : `${said}.`}
      <label class="check"><input type="checkbox" checked=${all} onChange=${() => setAll(!all)} /> all rows</label></p>`}
    ${rows.length > 0 && html`<${Rows} columns=${["", ...value.columns]}>
      ${rows.map((row, place) => html`<${Row} key=${place} row=${row} />`)}<//>`}
    ${all && !rows.length && html`<p class="dim">The table is empty.</p>`}`;
}

function Answer({ space, at, query }) {
  const { value, problem } = useLoad((signal) => sql(space, at, query, signal), [space, at, query]);
  if (!value || problem) return html`<${Waiting} problem=${problem} />`;
  return html`<p class="dim">${value.more ? `The first ${ROWS} rows` : many(value.rows.length, "row")}</p>
    <${Rows} columns=${value.columns}>
      ${value.rows.map((row) => html`<tr>${row.map((one) => html`<td>${shown(one)}</td>`)}</tr>`)}<//>`;
}

/** `lvc`: the version that the space has now. */
export function Database({ space, at, lvc }) {
  const [picked, setPicked] = useState(null);
  const [query, setQuery] = useState("");
  const [runs, setRuns] = useState(0);  // the same query may have another answer now
  const load = (signal) => Promise.all([...new Set([at, "live"])].map((one) => sql(space, one, TABLES, signal)));
  const { value, problem } = useLoad(load, [space, at, lvc]);
  const names = [...new Set(value?.flatMap(({ rows }) => rows.map(([name]) => name)))];
  const table = names.includes(picked) ? picked : names[0];
  const pick = (name) => {
    setPicked(name);
    setQuery("");
  };
  const run = (event) => {
    event.preventDefault();
    setQuery(new FormData(event.currentTarget).get("query").trim());
    setRuns(runs + 1);
  };
  return html`<section aria-label="Database">
    <header>
      <h3>${at === "live" ? "Rows now" : "Rows then"}</h3>
      ${names.map((name) => html`
        <button key=${name} type="button" aria-pressed=${!query && name === table} onClick=${() => pick(name)}>${name}</button>`)}
      <form onSubmit=${run}>
        <input name="query" type="search" placeholder="select …" aria-label="SQL query at that moment" size="24" />
        <button>Run</button>
      </form>
    </header>
    <${Waiting} value=${value} problem=${problem} />
    ${value && !names.length && !query && html`<p class="dim">The database has no tables.</p>`}
    ${query
      ? html`<${Answer} key=${runs} space=${space} at=${at} query=${query} />`
      : table && html`<${Table} key=${table} space=${space} at=${at} table=${table} lvc=${lvc} />`}
  </section>`;
}
