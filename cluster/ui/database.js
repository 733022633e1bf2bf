// A SQLite database at one moment: its rows compared with the current ones, or the result of a query.
import { html, useState } from "./html.js";
import { request, spacePath, toJson } from "./session.js";
import { useLoad } from "./store.js";
import { formatCount, pluralize } from "./format.js";
import { Loading } from "./components.js";
import { Truncated } from "./tree.js";

const ROWS_MAX = 500;
const COMPARED_TABLES_MAX = 10;
const TABLES_QUERY = "select name from sqlite_master where type = 'table' and name not glob 'sqlite_*' order by name";
const COLUMNS_QUERY = "select name, pk from pragma_table_info(?) order by pk";
const quoteIdentifier = (name) => `"${name.replaceAll('"', '""')}"`;
const isEqual = (a, b) => toJson(a) === toJson(b);

const runQuery = ({ name, uid }, at, query, signal, params = []) =>
  request("POST", spacePath(name, "/sql"), { signal, body: { uid, query, params, limit: ROWS_MAX, at: at === "live" ? null : at } });

/** Returns `{columns, keyColumns, rows, more}`, ordered by the primary key. A missing table has no columns. */
async function loadRows(space, at, table, signal) {
  const columns = (await runQuery(space, at, COLUMNS_QUERY, signal, [table])).rows;
  if (!columns.length) return { columns: [], rows: [], more: false, keyColumns: [] };
  const keyColumns = columns.filter(([, keyPosition]) => keyPosition).map(([name]) => name);
  const orderBy = keyColumns.length ? ` order by ${keyColumns.map(quoteIdentifier)}` : "";
  return { keyColumns, ...await runQuery(space, at, `select * from ${quoteIdentifier(table)}${orderBy}`, signal) };
}

const countRows = async (space, at, table, signal) =>
  (await runQuery(space, at, `select count(*) from ${quoteIdentifier(table)}`, signal)).rows[0][0];

/**
 * Compares a table at the moment `at` with its current content. Each of the returned `rows` has its values `then` and
 * `now`, either of which may be absent. If `more` is set, only the first rows were loaded; for a past moment, `counts`
 * then has the total numbers of rows as `[then, now]`.
 */
async function compareTable(space, at, table, signal) {
  const then = await loadRows(space, at, table, signal);
  const now = at === "live" ? then : await loadRows(space, "live", table, signal);
  const columns = [...new Set([...then.columns, ...now.columns])];
  const rows = joinRows(then, now, columns);
  const more = then.more || now.more;
  // A row that is missing on one side may just be beyond the limit, unless a later key is present on both sides.
  for (const side of ["then", "now"]) {
    const sideRows = rows.filter((row) => row[side]);
    const lastSharedIndex = then.keyColumns.length ? sideRows.findLastIndex((row) => row.then && row.now) : -1;
    for (const [index, row] of sideRows.entries()) row.isAbsenceCertain = !more || index < lastSharedIndex;
  }
  const totalRows = (content, moment) => content.columns.length ? countRows(space, moment, table, signal) : 0;
  const counts = more && at !== "live" ? await Promise.all([totalRows(then, at), totalRows(now, "live")]) : null;
  return { columns, rows, counts, more };
}

/** Computes a full outer join of two results of `loadRows`, on the primary key or else on all columns. */
function joinRows(then, now, columns) {
  const rowsByKey = new Map();
  for (const [side, content] of Object.entries({ then, now })) {
    const columnIndexes = columns.map((name) => content.columns.indexOf(name));
    const keyIndexes = then.keyColumns.length ? then.keyColumns.map((name) => content.columns.indexOf(name)) : columnIndexes;
    for (const row of content.rows) {
      let key = toJson(keyIndexes.map((index) => row[index]));
      while (rowsByKey.get(key)?.[side]) key += "'";  // a table without a primary key can have duplicate rows
      rowsByKey.set(key, { ...rowsByKey.get(key), [side]: columnIndexes.map((index) => row[index]) });
    }
  }
  return [...rowsByKey.values()];
}

const hasChanged = ({ then, now, isAbsenceCertain }) => then && now ? !isEqual(then, now) : isAbsenceCertain;

/** Returns `tables` as pairs of a name and a count. If `more` is set, not everything was compared. */
export async function countChangedRows(space, at, signal) {
  const tableLists = await Promise.all([at, "live"].map((moment) => runQuery(space, moment, TABLES_QUERY, signal)));
  const tableNames = [...new Set(tableLists.flatMap(({ rows }) => rows.map(([name]) => name)))];
  const changedTables = [];
  let more = tableNames.length > COMPARED_TABLES_MAX;
  for (const table of tableNames.slice(0, COMPARED_TABLES_MAX)) {
    const { rows, counts } = await compareTable(space, at, table, signal);
    const [countThen, countNow] = counts ?? [0, 0];
    const changedCount = Math.max(rows.filter(hasChanged).length, Math.abs(countThen - countNow));
    more ||= !!counts;
    if (changedCount) changedTables.push([table, changedCount]);
  }
  return { tables: changedTables, more };
}

function renderCell(value) {
  if (value === undefined) return "";
  if (value === null) return html`<span class="dim">null</span>`;
  return html`<${Truncated} text=${String(value)} />`;
}

/** Shows a row, and whether it has since been modified, deleted or inserted. */
function Row({ row: { then, now, isAbsenceCertain } }) {
  const isModified = then && now && !isEqual(then, now);
  const isOnBothSides = then && now;
  let status = "";
  if (isModified) status = "changed";
  else if (isAbsenceCertain && !isOnBothSides) status = then ? "gone" : "new";
  return html`<tr class=${status === "gone" ? "then" : ""}>
    <td class="dim">${status}</td>
    ${(then ?? now).map((value, column) => isModified && !isEqual(value, now[column])
      ? html`<td><span class="then">${renderCell(value)}</span> → ${renderCell(now[column])}</td>`
      : html`<td>${renderCell(value)}</td>`)}
  </tr>`;
}

const RowTable = ({ columns, children }) => html`<div class="wide"><table class="rows">
  <thead><tr>${columns.map((name) => html`<th>${name}</th>`)}</tr></thead><tbody>${children}</tbody></table></div>`;

function TableComparison({ space, at, table, lvc }) {
  const [showsAll, setShowsAll] = useState(at === "live");
  const { value, problem } = useLoad((signal) => compareTable(space, at, table, signal), [space, at, table, lvc]);
  if (!value) return html`<${Loading} problem=${problem} />`;
  const changedRows = value.rows.filter(hasChanged);
  const summary = changedRows.length ? `${pluralize(changedRows.length, "row")} changed since then` : "The same as now";
  const [countThen, countNow] = value.counts ?? [];
  const rows = showsAll ? value.rows : changedRows;
  return html`
    ${at === "live" && value.more && html`<p class="dim">The first ${ROWS_MAX} rows</p>`}
    ${at !== "live" && html`<p>
      ${value.counts
        ? `${pluralize(countThen, "row")} then, ${formatCount(countNow)} now. Of the first ${ROWS_MAX}: ${summary.toLowerCase()}.`
        : `${summary}.`}
      <label class="check"><input type="checkbox" checked=${showsAll} onChange=${() => setShowsAll(!showsAll)} /> all rows</label></p>`}
    ${rows.length > 0 && html`<${RowTable} columns=${["", ...value.columns]}>
      ${rows.map((row, index) => html`<${Row} key=${index} row=${row} />`)}<//>`}
    ${showsAll && !rows.length && html`<p class="dim">The table is empty.</p>`}`;
}

function QueryResult({ space, at, query }) {
  const { value, problem } = useLoad((signal) => runQuery(space, at, query, signal), [space, at, query]);
  if (!value || problem) return html`<${Loading} problem=${problem} />`;
  return html`<p class="dim">${value.more ? `The first ${ROWS_MAX} rows` : pluralize(value.rows.length, "row")}</p>
    <${RowTable} columns=${value.columns}>
      ${value.rows.map((row) => html`<tr>${row.map((cell) => html`<td>${renderCell(cell)}</td>`)}</tr>`)}<//>`;
}

/** `lvc` is the current version of the space. The rows are reloaded when it changes. */
export function Database({ space, at, lvc }) {
  const [selectedTable, setSelectedTable] = useState(null);
  const [query, setQuery] = useState("");
  const [runCount, setRunCount] = useState(0);  // makes an unchanged query run again
  const load = (signal) => Promise.all([...new Set([at, "live"])].map((moment) => runQuery(space, moment, TABLES_QUERY, signal)));
  const { value, problem } = useLoad(load, [space, at, lvc]);
  const tableNames = [...new Set(value?.flatMap(({ rows }) => rows.map(([name]) => name)))];
  const table = tableNames.includes(selectedTable) ? selectedTable : tableNames[0];
  const selectTable = (name) => {
    setSelectedTable(name);
    setQuery("");
  };
  const submitQuery = (event) => {
    event.preventDefault();
    setQuery(new FormData(event.currentTarget).get("query").trim());
    setRunCount(runCount + 1);
  };
  return html`<section aria-label="Database">
    <header>
      <h3>${at === "live" ? "Rows now" : "Rows then"}</h3>
      ${tableNames.map((name) => html`
        <button key=${name} type="button" aria-pressed=${!query && name === table} onClick=${() => selectTable(name)}>
          ${name}</button>`)}
      <form onSubmit=${submitQuery}>
        <input name="query" type="search" placeholder="select …" aria-label="SQL query at that moment" size="24" />
        <button>Run</button>
      </form>
    </header>
    <${Loading} value=${value} problem=${problem} />
    ${value && !tableNames.length && !query && html`<p class="dim">The database has no tables.</p>`}
    ${query
      ? html`<${QueryResult} key=${runCount} space=${space} at=${at} query=${query} />`
      : table && html`<${TableComparison} key=${table} space=${space} at=${at} table=${table} lvc=${lvc} />`}
  </section>`;
}
