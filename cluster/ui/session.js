// The one door to the node: requests with the tab's token, and its stream of events.
import { clock, store } from "./store.js";

const KEY = "lastgood.token";
const BASE = new URL("..", document.baseURI);  // the node may stand below a path of a proxy
const SILENT_MS = 40_000, HIDDEN_MS = 20_000, AGAIN_MS = 1_000, TRIES = 5;  // the stream says something every 15 s
const PROMPT_MS = 5_000;
const RANK = { read: 1, write: 2, admin: 3 };

/** `state`: starting, asking (for a token) or open. `live`: whether events arrive. `fleet`: other clusters have spaces too. */
export const session = store({ state: "starting", why: "", name: null, role: null, live: false, fleet: false });
export const may = (role) => RANK[session.value.role] >= RANK[role];

/**
 * What a node refused, in its words; or `unreachable` when none came. `open`: a change that may have happened; `soon`: a
 * request that is worth another try in a moment, as nothing has happened.
 */
export class Problem extends Error {
  constructor(method, { status = 0, code, detail, title, retryable }) {
    super(detail || title || `status ${status}`);
    Object.assign(this, { status, code });
    this.open = method !== "GET" && ["unknown_outcome", "internal", "unreachable"].includes(code);
    this.soon = retryable && !this.open && (status === 429 || method !== "GET");  // what is looked at is asked for anew anyway
  }
}

const unreachable = (method) => new Problem(method, { code: "unreachable", detail: `${location.host} is not responding` });

/** An idempotency key: a change that is sent again under it happens once. */
export const drawKey = () =>
  Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");

const digits = (number) => number.replace(/e.*|[-.]/gi, "").replace(/^0+|0+$/g, "");

// Counters of games can be above 2^53, and money can have more digits than a number of JavaScript holds.
function exact(_name, value, context) {
  if (typeof value !== "number" || !context) return value;
  if (/^-?\d+$/.test(context.source)) return Number.isSafeInteger(value) ? value : BigInt(context.source);
  return Number.isFinite(value) && digits(context.source) !== digits(`${value}`) ? JSON.rawJSON(context.source) : value;
}

export const parse = (text) => JSON.parse(text, /[\d.]{16}|\d[eE]-\d{3}/.test(text) ? exact : undefined);

/** The other way round. Browsers without `rawJSON` have made no BigInt. */
export const json = (value) => JSON.stringify(value, (_name, one) => typeof one === "bigint" ? JSON.rawJSON(`${one}`) : one);

/** What `read(answer)` gives. Raises Problem, or what `signal` does when it ends the request. */
async function once(method, path, { body, headers, signal }, read) {
  const token = sessionStorage.getItem(KEY);
  const began = performance.now();
  let answer, refused;
  try {
    answer = await fetch(new URL(path, BASE), {
      method,
      signal,
      credentials: "omit",
      cache: "no-store",
      headers: {
        "Lastgood-Console": "1",
        ...(token && { Authorization: `Bearer ${token}` }),
        ...(body !== undefined && { "Content-Type": "application/json" }),
        ...headers,
      },
      body: body === undefined ? undefined : json(body),
    });
    clock.heard(answer.headers.get("Date"), performance.now() - began);
    if (answer.ok) return await read(answer);
    refused = await answer.json().catch(() => ({}));
  } catch (error) {
    if (signal?.aborted) throw error;
    throw unreachable(method);
  }
  const problem = new Problem(method, { ...refused, status: answer.status });
  if (answer.status === 401) session.set({ state: "asking", why: token ? problem.message : "", live: false });
  throw problem;
}

async function send(method, path, options, read) {
  for (let tries = 1; ; tries++) {
    try {
      return await once(method, path, options, read);
    } catch (problem) {
      if (!problem.soon || tries === TRIES) throw problem;
      await pause(AGAIN_MS);
    }
  }
}

const pause = (ms) => new Promise((done) => setTimeout(done, ms));

/** `path` is relative to the node, without a first slash. Raises Problem. */
export const ask = (method, path, options = {}) => send(method, path, options, async (answer) => parse(await answer.text()));

/** Where no majority can confirm what was read, this node says what it knows: the page tells that it may be old. */
async function look(path, signal, read) {
  try {
    return await send("GET", path, { signal }, read);
  } catch (problem) {
    if (problem.code !== "no_leader" || path.includes("consistency=")) throw problem;
    return send("GET", `${path}${path.includes("?") ? "&" : "?"}consistency=stale`, { signal }, read);
  }
}

export const get = (path, signal) => look(path, signal, async (answer) => parse(await answer.text()));
export const bytes = (path, signal) => look(path, signal, (answer) => answer.arrayBuffer());

/** As `get`, for what a node answers at once. One that hangs keeps its connections open, so only a deadline shows it. */
export async function getPromptly(path, signal) {
  const end = new AbortController();
  const timer = setTimeout(() => end.abort(), PROMPT_MS);
  signal.addEventListener("abort", () => end.abort(), { signal: end.signal });
  try {
    return await get(path, end.signal);
  } catch (problem) {
    throw end.signal.aborted ? unreachable("GET") : problem;
  } finally {
    clearTimeout(timer);
    end.abort();
  }
}

/** The checks of `/readyz`: the same list whether they hold (200) or not (503), and no token. */
export const checks = async (signal) => (await fetch(new URL("readyz", BASE), { signal, cache: "no-store" })).json();

/** One page of a list, and what to add to the query for the next one, null at the end. */
export const page = (path, signal) => look(path, signal, async (answer) => {
  const next = /<[^?>]*\?([^>]*)>;\s*rel="next"/.exec(answer.headers.get("Link") ?? "");
  return { rows: parse(await answer.text()), next: next && next[1] };
});

export const spacePath = (space, rest = "") => `v1/spaces/${encodeURIComponent(space)}${rest}`;

/** Whether the cluster is one of a fleet: then lists lack the others. A node that can't say so now leaves it as it was. */
export async function lookForFleet(signal) {
  const lacks = (answer) => answer.headers.has("Lastgood-Missing-Clusters");
  const fleet = await look("v1/spaces?limit=1&consistency=stale", signal, lacks).catch(() => session.value.fleet);
  if (fleet !== session.value.fleet) session.set({ fleet });
}

/** Begins with the token that this tab has, or a new one. */
export async function open(token) {
  if (token !== undefined) sessionStorage.setItem(KEY, token);
  try {
    const who = await get("v1/token");
    if (who.spaces) return session.set({ state: "asking", why: "The console requires an unrestricted token.", live: false });
    await lookForFleet();
    session.set({ ...who, state: "open" });
  } catch (problem) {
    if (problem.status !== 401) session.set({ state: "starting", why: problem.message });
    if (problem.status !== 401) setTimeout(open, AGAIN_MS);
  }
}

export function leave() {
  sessionStorage.removeItem(KEY);
  location.reload();
}

// ---------------------------------------------------------------- events

const followers = new Set();

/** `tell(event)` for each event; `tell(null)` when some may have been missed. Returns what ends it. */
export function follow(tell) {
  followers.add(tell);
  return () => followers.delete(tell);
}

const spread = (event) => [...followers].forEach((tell) => tell(event));
/** For good. Hidden tabs let go of their stream: browsers open only six connections to a node. */
export async function listen() {
  let last = null;
  for (;;) {
    if (document.hidden) await new Promise((seen) => document.addEventListener("visibilitychange", seen, { once: true }));
    if (session.value.state === "open") {
      const end = new AbortController();
      let hidden = 0;
      const look = () => {
        clearTimeout(hidden);
        if (document.hidden) hidden = setTimeout(() => end.abort(), HIDDEN_MS);
      };
      document.addEventListener("visibilitychange", look, { signal: end.signal });
      addEventListener("pagehide", () => end.abort(), { signal: end.signal });  // browsers keep pages that were left
      try {
        const headers = { Accept: "text/event-stream", ...(last && { "Last-Event-ID": last }) };
        const body = await send("GET", "v1/events", { headers, signal: end.signal }, (answer) => answer.body);
        session.set({ live: true });
        if (!last) spread(null);
        for await (const { id, event } of read(body, end)) {
          last = id ?? last;
          spread(event);
        }
      } catch (problem) {
        if (problem.code === "gone") last = null;
      }
      clearTimeout(hidden);
      end.abort();
      session.set({ live: false });
    }
    await pause(AGAIN_MS);
  }
}

async function* read(body, end) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let held = "";
  for (;;) {
    const silent = setTimeout(() => end.abort(), SILENT_MS);
    const { done, value } = await reader.read();
    clearTimeout(silent);
    if (done) return;
    const parts = (held + value).split("\n\n");
    held = parts.pop();
    for (const part of parts) {
      const lines = part.split("\n");
      const field = (name) => lines.find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
      const data = field("data");
      if (data) yield { id: field("id"), event: parse(data) };
    }
  }
}
