/// <reference lib="es2020" />

/** Creates a client for the nodes at these URLs. It sends no request until it is used. */
export function connect(nodes: readonly (string | URL)[], options?: ConnectOptions): Client;

export interface ConnectOptions {
  /** The author that `lastgood changed` shows. */
  program?: string | undefined;
  token?: string | undefined;
  /** How long a call keeps retrying. The default is 30,000. */
  patienceMs?: number | undefined;
  /** Whether `change` may pause other writers for about a second after three conflicts. The default is true. */
  pause?: boolean | undefined;
}

/** Modifies its argument in place and returns nothing. It runs again after a conflict. If it throws, nothing is saved. */
export type Modify<State> = (state: State) => void | Promise<void>;

export type StatesOf<Rooms extends readonly Room[]> = {
  -readonly [Index in keyof Rooms]: Rooms[Index] extends Room<infer State> ? State : never;
};

/** A lifetime: text with a unit, such as `'30m'` or `'1500ms'`, or a `Temporal.Duration`. Null stands for no deadline.
 * A number throws `TypeError`, because its unit is unclear. */
export type Ttl = string | { total(unit: 'milliseconds'): number } | null;

export interface Client {
  /** Opens a room. If it does not exist, creates it, or throws `Refused` (`not_found`) if `create` is false.
   * `ttl` gives a new room a deadline. An existing room keeps its deadline, or stays permanent. */
  room<State = any>(name: string, options?: { create?: boolean | undefined; ttl?: Ttl | undefined }): Promise<Room<State>>;

  /** Waits for a lock, runs `block` and releases the lock. Once the lock is lost, the writes of the block and its tasks to the
   * room of this name throw `LockLost`, and so does this call when the block ends. */
  lock<Result>(name: string, block: (lock: Lock) => Result, options?: LockOptions): Promise<Awaited<Result>>;

  /** Like `Room.change` for up to 16 rooms. Saves either all of them or none. Each state is saved to the room at its
   * position, so `sort` throws a `TypeError` if it would change their order. */
  change<Rooms extends readonly Room[]>(
    rooms: readonly [...Rooms],
    modify: Modify<StatesOf<Rooms>>,
    otherwise?: StatesOf<Rooms>[number],
  ): Promise<StatesOf<Rooms>>;

  /** Saves up to 1,000 rooms in one request. Each save succeeds or fails independently, like `Room.save`.
   * `bases` has the base of each state. Returns the errors by room name. An error that is thrown applies to all rooms. */
  saveBatch<Rooms extends readonly Room[]>(
    rooms: readonly [...Rooms],
    states: Readonly<StatesOf<Rooms>>,
    options?: { bases?: readonly unknown[] | undefined },
  ): Promise<Map<string, Error>>;

  /** Lists the rooms whose names begin with `prefix`, ordered by name or by `orderBy`. */
  states<State = any>(prefix?: string, options?: ListOptions): Listing<State>;

  /** Returns the state of a room, or a copy of `otherwise` if the room does not exist or has no state.
   * Do not `put` a state that derives from the result, because that could undo a rollback. Use `Room.save` or `Room.change`.
   * With `ttl`, it first calls `expire`. */
  get<State = any>(name: string, otherwise?: undefined, options?: { ttl?: Ttl | undefined }): Promise<State | undefined>;
  get<State = any>(name: string, otherwise: State, options?: { ttl?: Ttl | undefined }): Promise<State>;

  /** Sets or removes the deadline at which a room is deleted, and returns whether the room exists. */
  expire(name: string, ttl: Ttl): Promise<boolean>;

  /** Deletes a room, whatever its version, and returns whether it existed. */
  delete(name: string): Promise<boolean>;

  /** Replaces the state of a room, and creates the room if necessary. With `ifAbsent`, an existing state is kept.
   * Returns whether the state was stored. It never takes effect twice, but does not detect concurrent saves or
   * rollbacks. Throws `Refused` (`precondition_required`) if the room has the `conditional` policy, or if its state has a
   * deadline and `ttl` is omitted. */
  put(name: string, state: unknown, options?: { ifAbsent?: boolean | undefined; ttl?: Ttl | undefined }): Promise<boolean>;
}

export interface LockOptions {
  /** How long to wait for another holder before throwing `Refused` (`locked`). 0 tries once. The default is no limit. */
  timeoutMs?: number | undefined;
  /** Seconds without a heartbeat after which the lock is free. The default is 10. Below 9, blocks can overlap. */
  holderS?: number | undefined;
  /** Cancels the wait, or aborts `Lock.signal`. */
  signal?: AbortSignal | undefined;
}

export interface Lock {
  readonly name: string;
  /** Higher for each later holder, so that other systems can refuse a former one. */
  readonly token: number;
  /** Aborted when the lock is lost or its block has ended. The block must then stop its work. */
  readonly signal: AbortSignal;
  /** Like `Client.room` for the lock's name. In any task, the handle writes only while the lock is held. */
  room<State = any>(options?: { create?: boolean | undefined; ttl?: Ttl | undefined }): Promise<Room<State>>;
}

/** Returns a valid room name for any non-empty key, such as `ann~40example.org` for `ann@example.org`. */
export function spaceName(key: string): string;

/** Reverses `spaceName`. Returns undefined if the name was shortened, or is not the name of any key. */
export function spaceKey(name: string): string | undefined;

/** A tag that puts values into a condition, so that text stays text whatever it contains. Each placeholder directly follows a
 * field and an operator, without quotes. After `in`, its value is an array or a Set. Throws `SyntaxError` or `TypeError`. */
export function condition(strings: TemplateStringsArray, ...values: (Comparable | readonly Comparable[] | ReadonlySet<Comparable>)[]): string;

export type Comparable = string | number | bigint | boolean | null | Date | LongDecimal;

/** The counts are final once the iteration has ended. */
export interface Listing<State = any> extends AsyncGenerator<Listed<State>, void> {
  /** The number of spaces that were examined. */
  readonly seen: number;
  /** How many of them were skipped, because they have no readable state or the condition does not apply. */
  readonly unknown: number;
  /** By name, the reason and advice for skipped spaces with a value that the condition cannot compare; at most 100 per page. */
  readonly undecidable: ReadonlyMap<string, string>;
}

export interface ListOptions {
  /** A condition that the states must match, such as `status = "open"`. Insert values with the tag `condition`. */
  where?: string | undefined;
  /** The part of each state to return, as a JSON pointer such as `/seats`. */
  path?: string | undefined;
  /** An indexed field to order by, descending if it has a leading `-`. States without the field are omitted. */
  orderBy?: string | undefined;
  /** The maximum number of rooms. None of them is listed twice. */
  limit?: number | undefined;
  /** Omits the rooms that are locked or have an owner. */
  unlocked?: boolean | undefined;
}

export interface Listed<State = any> {
  space: string;
  etag: string;
  /** The time of the last change (RFC 3339), or null if it is unknown. */
  changed: string | null;
  /** When the room is deleted (RFC 3339). Absent if it has no deadline. */
  expires?: string;
  /** Absent if the path is absent or the state exceeds 4 MiB. */
  state?: State;
  /** True if `state` is absent because of its size. */
  too_large?: boolean;
  /** A handle at the listed version, whose first save needs no base. `save` requires that the whole state was listed. */
  readonly room: Room;
}

/** A handle for the state of one space. Concurrent requests may share it. */
export interface Room<State = any> {
  /** Loads the state, calls `modify`, saves the result and returns it. Starts again after a conflict.
   * If no state has been saved yet, starts with a copy of `otherwise`, or throws `Refused` if that is omitted. */
  change(modify: Modify<State>, otherwise?: State): Promise<State>;

  /** Returns the state, or a copy of `otherwise` if none has been saved yet.
   * A value that a `number` cannot represent is returned as a `bigint` or a `LongDecimal`. */
  load(otherwise: State): Promise<State>;
  load<Default = undefined>(otherwise?: Default): Promise<State | Default>;

  /** Saves an object that this client has returned or saved, or a value that was derived from `base`, which is such an
   * object. Throws `Outdated` if the room has changed since that object was loaded or last saved. The saved value is the next base.
   * Throws `MissingBase` for any other value, unless it fills an empty room or replaces the last save of a handle that has
   * never loaded. Throws `TypeError` for a value that JSON would change, such as `NaN`, a promise or a `Map`. */
  save(state: State, options?: { base?: unknown }): Promise<void>;

  /** Overwrites the state. Throws `Outdated` after a rollback that this handle has not loaded, and `Refused`
   * (`precondition_required`) if the room has the `conditional` policy, which `Client.room` and `save` enable. */
  put(state: State): Promise<void>;

  /** Deletes the room. Throws `Outdated` if it has changed since this handle last loaded or saved.
   * Succeeds if the room has already been deleted. */
  delete(): Promise<void>;

  /** Runs `block`. The room is rolled back to its current state if the block throws or takes longer than `deadlineS`,
   * or if this process sends no heartbeat for `lostS`. The call then throws, and the room must be loaded again. */
  guard<Result>(label: string, deadlineS: number, block: () => Result, options?: { lostS?: number }): Promise<Awaited<Result>>;

  /** Yields the current version, and then the latest version after each change. A rollback changes `epoch`. */
  watch(options?: { signal?: AbortSignal | undefined }): AsyncGenerator<{ epoch: number; lvc: number }, void>;
}

export interface Problem {
  status: number;
  detail: string;
  code?: string;
  /** The room that caused the error, in a call that covers several. */
  space?: string;
  [field: string]: unknown;
}

/** The request was rejected and changed nothing. */
export class Refused extends Error {
  constructor(problem: Problem);
  /** A code from docs/errors.md, or undefined if a proxy rejected the request. */
  code: string | undefined;
  problem: Problem;
}

/** The room has changed since it was loaded. Discard the state and load it again. */
export class Outdated extends Error {
  constructor(rolledBack: boolean, message?: string);
  /** If false, another state was saved, and you can apply your change again to the new state. */
  rolledBack: boolean;
}

/** `save` cannot tell which version a value replaces, and has saved nothing. This is a bug in the program: pass `base`. */
export class MissingBase extends TypeError {}

/** The calling task was started in the block of a guard that has failed, so it can never write to that room again. */
export class UpdateRolledBack extends Error {}

/** A lock was lost, or its block has ended. A write that throws this has changed nothing. */
export class LockLost extends Error {}

/** The write may or may not have been applied. Retry a `save` with the same state, or load the room and continue with the loaded state. */
export class UnknownOutcome extends Error {}

/** A listing has omitted states that it could not read. It is thrown after the last row. */
export class Incomplete extends Error {
  constructor(unreadable: Map<string, string>);
  /** The reason for each omitted room. */
  unreadable: Map<string, string>;
}

/** A decimal with more digits than a `number` can hold. Saving preserves all of them; arithmetic rounds. */
export class LongDecimal extends Number {
  constructor(text: string);
  toString(): string;
}
