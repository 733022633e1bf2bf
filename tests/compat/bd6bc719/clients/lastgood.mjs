// A client of lastgood for Node.js 18 or newer, without dependencies. Copy this file into your project.
//
//   const room = await connect(['http://127.0.0.1:7801'], { program: 'game-server' }).room('room-17');
//   let state = await room.load({ gold: 0 });
//   state.gold += 1;
//   try { await room.save(state); }
//   catch (error) { if (error instanceof Outdated) state = await room.load({ gold: 0 }); else throw error; }

import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';

/** A node has refused the request. `code` is one of docs/errors.md. */
export class Refused extends Error {
  constructor(problem) { super(problem.detail); this.code = problem.code; this.problem = problem; }
}

/** The room has changed since it was loaded. Drop the state, and load it again. If `rolledBack` is false, another
 * client has saved, and you may make your change again on the new state. */
export class Outdated extends Error {
  constructor(rolledBack) { super(rolledBack ? 'the room was rolled back' : 'another client has saved'); this.rolledBack = rolledBack; }
}

/** No node has answered in time. A change may or may not have happened: load the room to find out. */
export class UnknownOutcome extends Error {}

/** `nodes`: URLs of all nodes. `program`: the author that `lastgood changed` shows. */
export function connect(nodes, { program = 'node', token, patienceMs = 30_000 } = {}) {
  let at = 0;

  // Sends the same request to one node after the other, until one decides it.
  async function call(method, path, { body, headers = {}, timeoutMs = 10_000, signal } = {}) {
    headers = { 'user-agent': program, ...(token && { authorization: `Bearer ${token}` }), ...headers };
    if (body !== undefined) [headers['content-type'], body] = ['application/json', JSON.stringify(body)];
    const end = Date.now() + patienceMs;
    for (let repeated = false; ; repeated = true) {
      const asked = at, attempt = new AbortController(), stop = () => attempt.abort();
      const timer = setTimeout(stop, timeoutMs);
      signal?.addEventListener('abort', stop);
      let cause;
      try {
        const answer = await following(`${nodes[asked]}/v1${path}`, { method, headers, body, signal: attempt.signal });
        const value = await answer.json();
        if (answer.status < 500 && answer.status !== 429) return { ok: answer.ok, value, headers: answer.headers, repeated };
        cause = new Refused(value);
      } catch (error) {
        cause = error;
      } finally {
        clearTimeout(timer);
        signal?.removeEventListener('abort', stop);
      }
      if (Date.now() > end) throw new UnknownOutcome(`${method} ${path}: ${cause.message}`, { cause });
      at = (asked + 1) % nodes.length;
      await sleep(100, null, { signal });
    }
  }

  return { room: (name) => new Room(call, name).open() };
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

function must(answer) {
  if (!answer.ok) throw new Refused(answer.value);
  return answer;
}

/** One space with one state. Wait for each load or save before the next. */
class Room {
  #call; #name; #path; #holder = randomUUID();
  #etag; #lvc; // version of the state that the program has; only its own loads and saves change it
  #guarded; // within `guard`: the epoch at its beginning

  constructor(call, name) { [this.#call, this.#name, this.#path] = [call, name, `/spaces/${encodeURIComponent(name)}`]; }

  // With an idempotency key a change happens once, however often it is sent.
  async #change(method, path, body) {
    return must(await this.#call(method, path, { body, headers: { 'idempotency-key': randomUUID() } }));
  }

  async open() {
    const settings = { body: { policy: { conditional: true } } }; // refuses careless writers too
    const made = await this.#call('PUT', this.#path, settings);
    must(made.value.code === 'conflict' ? await this.#call('PATCH', this.#path, settings) : made);
    must(await this.#call('GET', `${this.#path}?holder=${this.#holder}`)); // waits for the rollback of a dead guard
    return this;
  }

  /** Returns the state, or `otherwise` if none was saved yet. */
  async load(otherwise) {
    const answer = await this.#call('GET', `${this.#path}/state`);
    if (answer.value?.code !== 'not_found' || !answer.headers.has('etag')) must(answer);
    // The code in a guard that was rolled back is the bad version. It must not go on with the restored state.
    if (this.#guarded && this.#guarded !== answer.headers.get('x-lastgood-epoch')) throw new Outdated(true);
    this.#know(answer);
    return answer.ok ? answer.value : otherwise;
  }

  /** Replaces the state that was loaded or saved last. Throws Outdated. */
  async save(state) {
    if (!this.#etag) throw new Error('load the room before you save it');
    // The condition keeps a repeated save from happening twice. So it needs no key, of which nodes keep only so many.
    const name = randomUUID(), headers = { 'if-match': this.#etag };
    const answer = await this.#call('PUT', `${this.#path}/state?tx_id=${name}`, { body: state, headers });
    if (answer.value.code !== 'precondition_failed') return this.#know(must(answer));
    if ('epoch' in answer.value) throw new Outdated(true);
    if (!answer.repeated) throw new Outdated(false);
    // An attempt without an answer may have made the next version.
    const next = `at=lvc:${this.#lvc + 1}`, made = await this.#call('GET', `${this.#path}/moment?${next}`);
    if (!made.value.tx_id) throw new UnknownOutcome('it is no longer known who saved');
    if (made.value.tx_id !== name) throw new Outdated(false);
    this.#know(must(await this.#call('GET', `${this.#path}/state?${next}`)));
  }

  #know({ headers }) { [this.#etag, this.#lvc] = [headers.get('etag'), Number(headers.get('x-lastgood-lvc'))]; }

  /** Runs `block`. The room rolls back to its present state if the block throws, takes longer than `deadlineS`, or
   * this process is silent for `lostS`. Then this throws, and the room must be loaded again. */
  async guard(label, deadlineS, block, { lostS = 5 } = {}) {
    const wish = { label, deadline_s: deadlineS, holder: { id: this.#holder, lost_s: lostS } };
    const opened = await this.#change('POST', `${this.#path}/updates`, wish);
    const update = `${this.#path}/updates/${opened.value.id}`, ended = new AbortController();
    const hold = () => this.#call('POST', `${update}/hold`, { timeoutMs: lostS * 250, signal: ended.signal });
    const beat = setInterval(() => hold().catch(() => {}), lostS * 250);
    this.#guarded = opened.headers.get('x-lastgood-epoch');
    try {
      const result = await block();
      await this.#change('POST', `${update}/confirm`);
      return result;
    } catch (error) {
      await this.#change('POST', `${update}/abort`).catch(() => {}); // else the missing holds end it
      throw error;
    } finally {
      this.#guarded = undefined;
      clearInterval(beat);
      ended.abort();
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
}
