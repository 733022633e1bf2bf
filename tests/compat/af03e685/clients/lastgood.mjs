// A client of lastgood for Node.js 18 or newer, without dependencies. Copy this file into your project.
//
//   const room = await connect(['http://127.0.0.1:7801'], { program: 'game-server' }).room('room-17');
//   let state = await room.load({ gold: 0 });
//   state.gold += 1;
//   try { await room.save(state); }
//   catch (error) { if (error instanceof Outdated) state = await room.load({ gold: 0 }); else throw error; }

import { createHash, randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';

/** A node has refused the request. `code` is one of docs/errors.md, or undefined if a proxy has refused. */
export class Refused extends Error {
  constructor(problem) { super(problem.detail); this.code = problem.code; this.problem = problem; }
}

/** The room has changed since it was loaded. Drop the state, and load it again. If `rolledBack` is false, another
 * client has saved, and you may make your change again on the new state. */
export class Outdated extends Error {
  constructor(rolledBack) { super(rolledBack ? 'the room was rolled back' : 'another client has saved'); this.rolledBack = rolledBack; }
}

/** No node has answered in time. A change may or may not have happened: repeat it, or load the room to find out. */
export class UnknownOutcome extends Error {}

/** A decimal with more digits than a number holds. It is saved with all of them, and calculates as the nearest number. */
export class LongDecimal extends Number {
  #text;
  constructor(text) {
    if (!/^-?(0|[1-9]\d*)(\.\d+)?(e[+-]?\d+)?$/i.test(text)) throw new SyntaxError(`${text} is not a number of JSON`);
    super(text);
    this.#text = String(text);
  }
  toString() { return this.#text; }
}

// Causes with which `fetch` has sent nothing. No retry cures those of the first kind.
const MISCONFIGURED = /CERT|UNABLE_TO_VERIFY|WRONG_VERSION_NUMBER|INVALID_URL|unknown scheme|bad port/;
const UNREACHABLE = /ECONNREFUSED|ENOTFOUND|EAI_AGAIN|CONNECT_TIMEOUT/;

/** `nodes`: URLs of all nodes. `program`: the author that `lastgood changed` shows. */
export function connect(nodes, { program = 'node', token, patienceMs = 30_000 } = {}) {
  if (!Array.isArray(nodes) || !nodes.length) throw new TypeError('nodes must be an array of URLs');
  const always = { 'user-agent': program, ...(token && { authorization: `Bearer ${token}` }) };
  try {
    new Headers(always);
  } catch { // its own message would show the token
    throw new TypeError('token or program has a line end, or another character that no header can have');
  }
  let preferred = 0;

  // Sends the same request to one node after the other, until one decides it. `body` is JSON.
  async function call(method, path, { body, headers, timeoutMs = 10_000, signal } = {}) {
    headers = { ...always, ...(body && { 'content-type': 'application/json' }), ...headers };
    const unknown = (cause) => new UnknownOutcome(`${method} ${path}: ${cause.message}`, { cause });
    let open = false; // an attempt may have changed something
    let unreached = 0, hopeless; // attempts in a row that got to no node; the error of one of these
    for (let at = preferred, end = Date.now() + patienceMs; ; preferred = at = (at + 1) % nodes.length) {
      const url = `${String(nodes[at]).replace(/\/$/, '')}/v1${path}`;
      const answer = await attempt(url, { method, headers, body }, timeoutMs, signal);
      const { status, error } = answer, why = status ? '' : `${error.code} ${error.message}`;
      if (!error || [404, 409, 412].includes(status)) return answer; // these settle earlier attempts too
      if (status === 507 || (status < 500 && status !== 429)) {
        if (open) throw unknown(error);
        return answer;
      }
      if (MISCONFIGURED.test(why)) [unreached, hopeless] = [unreached + 1, error];
      else if (UNREACHABLE.test(why)) unreached += 1;
      else {
        [unreached, hopeless] = [0, undefined];
        open ||= method !== 'GET' && status !== 429 && error.code !== 'no_leader';
      }
      // One node's expired certificate does not stop the others.
      if (hopeless && unreached >= nodes.length) throw open ? unknown(hopeless) : hopeless;
      await sleep(100, null, { signal });
      if (Date.now() > end) throw unknown(error);
    }
  }

  return { room: (name) => new Room(call, name).open() };
}

/** One space with one state. Wait for each load or save before the next. */
class Room {
  #call; #name; #path; #id = randomUUID();
  #etag; #lvc; // version of the state that the program has; only its own loads and saves change it
  #guarded; // within `guard`: the epoch at its beginning
  #unsettled = false; // a guard has failed, and its rollback may be still to come

  constructor(call, name) { [this.#call, this.#name, this.#path] = [call, name, `/spaces/${encodeURIComponent(name)}`]; }

  /** Creates the room if there is none. A token that only reads can open one that exists. */
  async open() {
    const settings = { body: '{"policy": {"conditional": true}}' }; // refuses careless writers too
    let space = await this.#get(`?holder=${this.#id}`); // waits for the rollback of a dead guard
    if (space.error?.code === 'not_found') space = await this.#call('PUT', this.#path, settings);
    if (space.error?.code === 'conflict' || !must(space).value.policy.conditional) {
      const { error } = await this.#call('PATCH', this.#path, settings);
      if (error && error.code !== 'forbidden') throw error;
    }
    return this;
  }

  /** Returns the state, or `otherwise` if none was saved yet. What no number holds is a BigInt or a LongDecimal. */
  async load(otherwise) {
    await this.#settle();
    const answer = await this.#get('/state');
    const found = answer.error?.code !== 'not_found' || !answer.headers.has('etag');
    const state = found ? must(answer).value : otherwise;
    // The code in a guard that was rolled back is the bad version. It must not go on with the restored state.
    if (this.#guarded && this.#guarded !== answer.headers.get('x-lastgood-epoch')) throw new Outdated(true);
    this.#know(answer);
    return state;
  }

  /** Replaces the state that was loaded or saved last. Throws Outdated. */
  async save(state) {
    // The condition keeps a repeated save from happening twice, so it needs no key. The id tells whose save has
    // happened. It is the same if the program repeats the call.
    const body = stringify(state), txId = createHash('sha256').update(this.#id + this.#etag + body).digest('hex').slice(0, 32);
    const answer = await this.#ifUnchanged('PUT', `/state?tx_id=${txId}`, { body });
    this.#know(answer.error?.code === 'precondition_failed' ? await this.#savedBy(txId) : must(answer));
  }

  // Returns the next version if `txId` has made it. Any save may have been sent twice, since proxies repeat requests too.
  async #savedBy(txId) {
    const next = `?at=lvc:${this.#lvc + 1}`;
    try {
      const made = must(await this.#get(`/moment${next}`)).value;
      if (made.tx_id === txId) return must(await this.#get(`/state${next}`));
      if (!made.tx_id) throw new Error('the version has no tx_id');
    } catch (cause) {
      throw new UnknownOutcome(`it is not known who saved: ${cause.message}`, { cause });
    }
    throw new Outdated(false);
  }

  /** Deletes the room if it still has the state that was loaded or saved last. Throws Outdated. A room that is gone
   * already is no error. */
  async delete() {
    const { error } = await this.#ifUnchanged('DELETE', '', { headers: once() });
    if (error?.code === 'precondition_failed') throw new Outdated(false);
    if (error && error.code !== 'not_found') throw error;
  }

  /** Runs `block`. The room rolls back to its present state if the block throws, takes longer than `deadlineS`, or
   * this process is silent for `lostS`. Then this throws, and the room must be loaded again. */
  async guard(label, deadlineS, block, { lostS = 5 } = {}) {
    await this.#settle();
    const post = async (path, options) => must(await this.#call('POST', `${this.#path}/updates${path}`, options));
    const body = JSON.stringify({ label, deadline_s: deadlineS, holder: { id: randomUUID(), lost_s: lostS } });
    const opened = await post('', { body, headers: once() }).catch((error) => {
      this.#unsettled = error instanceof UnknownOutcome;
      throw error;
    });
    const { id } = opened.value, ended = new AbortController();
    const hold = () => post(`/${id}/hold`, { timeoutMs: lostS * 250, signal: ended.signal });
    const beat = setInterval(() => hold().catch(() => {}), lostS * 250);
    const stop = () => { this.#guarded = undefined; clearInterval(beat); ended.abort(); };
    this.#guarded = opened.headers.get('x-lastgood-epoch');
    try {
      const result = await block();
      await post(`/${id}/confirm`, { headers: once() });
      stop();
      return result;
    } catch (error) {
      stop();
      this.#unsettled = true;
      await post(`/${id}/abort`, { headers: once() }).catch(() => {}); // else the missing holds end it
      throw error;
    }
  }

  /** Yields the present version `{ epoch, lvc }`, then the newest one after each change. A rollback changes `epoch`. */
  async *watch({ signal } = {}) {
    for (let since = '', seen; !signal?.aborted;) {
      const path = `/watch?space=${encodeURIComponent(this.#name)}${since}`;
      const { value } = must(await this.#call('GET', path, { timeoutMs: 20_000, signal }));
      since = value.spaces === null ? '' : `&index=${value.index}&wait=10s`; // null: the node can't tell, begin again
      for (const { epoch, lvc } of value.spaces ?? []) {
        if (seen !== (seen = `${epoch} ${lvc}`)) yield { epoch, lvc };
      }
    }
  }

  #get(rest) { return this.#call('GET', this.#path + rest); }

  // Makes a change on the condition that the room has the version that the program knows.
  async #ifUnchanged(method, rest, { body, headers }) {
    if (!this.#etag) throw new Error('load the room before you save or delete it');
    await this.#settle();
    const answer = await this.#call(method, this.#path + rest, { body, headers: { ...headers, 'if-match': this.#etag } });
    if (answer.error?.code === 'precondition_failed' && 'epoch' in answer.error.problem) throw new Outdated(true);
    return answer;
  }

  // Waits for the rollback of a guard that has failed.
  async #settle() {
    if (this.#unsettled) must(await this.#get(`?holder=${this.#id}`));
    this.#unsettled = false;
  }

  #know({ headers }) {
    this.#etag = headers.get('etag').replace(/^W\//, ''); // from a proxy that compresses; nodes before 0.6 refuse it
    this.#lvc = Number(headers.get('x-lastgood-lvc'));
  }
}

// With an idempotency key a change happens once, however often it is sent.
const once = () => ({ 'idempotency-key': randomUUID() });

// Returns `{ headers, value }` of an answer that is a success, else throws its error.
function must({ error, headers, text }) {
  if (error) throw error;
  return { headers, get value() { return parse(text); } };
}

// Returns `{ status, headers, text }`, with `error` if that is a refusal. Without an answer there is only `error`.
async function attempt(url, options, timeoutMs, signal) {
  const ended = new AbortController(), stop = () => ended.abort(), timer = setTimeout(stop, timeoutMs);
  signal?.addEventListener('abort', stop);
  try {
    const answer = await following(url, { ...options, signal: ended.signal });
    const { ok, status, statusText, headers } = answer, text = await answer.text();
    if (ok) return { status, headers, text };
    const fromNode = headers.get('content-type')?.startsWith('application/problem+json');
    return { status, headers, error: new Refused(fromNode ? JSON.parse(text) : { status, detail: `${status} ${statusText}` }) };
  } catch (error) {
    return { error: error.cause ?? error }; // `fetch` itself says only "fetch failed"
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener('abort', stop);
  }
}

// In a fleet a node redirects to the cluster of the room. `fetch` itself would drop the token on the way.
async function following(url, options) {
  const answer = await fetch(url, { ...options, redirect: 'manual' });
  if (answer.status !== 307) return answer;
  await answer.arrayBuffer();
  const next = new URL(answer.headers.get('location'), url), { authorization, ...others } = options.headers;
  const trusted = next.protocol === 'https:' || next.hostname === new URL(url).hostname;
  return fetch(next, { ...options, headers: trusted ? options.headers : others });
}

// JSON.parse would round 76561198000000001. So such numbers pass through it, and JSON.stringify, as marked strings.
const MARK = randomUUID(), MARKED = new RegExp(`"${MARK}([^"]+)"`, 'g');
const digits = (number) => number.replace(/e.*|[-.]/gi, '').replace(/^0+|0+$/g, '');
// From 22 digits on, an integer would be saved as 1e+21, which other languages read as a float.
const fits = (number, nearest = String(Number(number))) =>
  number === nearest || (digits(number) === digits(nearest) && !/^-?\d{22,}$/.test(number));

function parse(text) {
  if (!/\d[\d.]{15}|\de[+-]?\d{3}/i.test(text)) return JSON.parse(text); // a number holds any 15 digits
  let inString = false;
  const marked = text.replace(/\\.|"|-?\d[\d.e+-]*/gi, (token) => {
    if (token === '"') inString = !inString;
    return inString || token === '"' || fits(token) ? token : `"${MARK}${token}"`;
  });
  if (marked === text) return JSON.parse(text);
  return JSON.parse(marked, (_, value) => {
    if (typeof value !== 'string' || !value.startsWith(MARK)) return value;
    const number = value.slice(MARK.length);
    return /[.e]/i.test(number) ? new LongDecimal(number) : BigInt(number);
  });
}

function stringify(state) {
  const mark = (_, value) => (typeof value === 'bigint' || value instanceof LongDecimal ? MARK + value.toString() : value);
  return JSON.stringify(state, mark)?.replace(MARKED, '$1');
}
