// Numbers and times as people read them.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

export const count = (number) => Number(number).toLocaleString("en");
export const many = (number, one, more = `${one}s`) => `${count(number)} ${Number(number) === 1 ? one : more}`;

export function size(number) {
  if (number === null || number === undefined) return "–";
  const unit = Math.min(UNITS.length - 1, Math.max(0, Math.floor(Math.log2(number || 1) / 10)));
  const value = number / 1024 ** unit;
  return `${unit && value < 100 ? value.toFixed(1) : Math.round(value)} ${UNITS[unit]}`;
}

/** `12:03:11`, with the date where it was another day. */
export function time(at, now = Date.now()) {
  const moment = new Date(at);
  const clock = moment.toLocaleTimeString("en-GB");
  return moment.toDateString() === new Date(now).toDateString() ? clock : `${day(moment)} ${clock}`;
}

/** `12:03:11.250`, for a time that identifies a state: a typed whole second means the end of that second. */
export const exactTime = (at, now) => `${time(at, now)}.${`${new Date(at).getMilliseconds()}`.padStart(3, "0")}`;

/** The last moment that does not include a change made at that time. */
export const instantBefore = (at) => new Date(Date.parse(at) - 1).toISOString();

export const day = (moment) => moment.toLocaleDateString("en-GB", { day: "numeric", month: "short" });

/** A moment in the address as the API takes it: `14:05` is the last time that it was so late here, unless it is a label.
    `10m ago` is counted there. */
export function momentText(at, now) {
  const clock = /^([01]?\d|2[0-3]):([0-5]\d)(?::([0-5]\d)(?:\.(\d{1,3}))?)?$/.exec(at);
  if (!clock) return at;
  const then = new Date(now);
  const set = () => then.setHours(clock[1], clock[2], clock[3] ?? 0, (clock[4] ?? "").padEnd(3, "0"));
  if (set() > now) then.setDate(then.getDate() - 1);
  set();
  if (then.getHours() !== Number(clock[1])) return at;  // clocks were put forward over it: the node refuses it
  const again = new Date(+then + 3600e3);  // where clocks were put back since
  if (again <= now && again.getHours() === then.getHours()) then.setTime(+again);
  if (clock[3] && !clock[4]) then.setTime(Math.min(+then + 999, now));  // a whole second means its end
  return `${at}=${then.toISOString()}`;
}

/**
 * A time that somebody has typed, for the API: `14:05` as above, anything else as it is. `offered`: the moment that the field
 * began with. Unless the text was changed, that moment is returned as it is.
 */
export function timeText(text, now, offered = "") {
  if (text === clockText(offered, now)) return offered;
  const named = momentText(text, now);
  return named === text ? text : named.slice(text.length + 1);
}

/** The other way round: a time (RFC 3339) of the last day as the clock showed it, anything else as it is. */
export const clockText = (at, now) =>
  /^\d{4}-/.test(at) && now - Date.parse(at) < 86_400_000 ? exactTime(at, at) : at;

/** `0.3 s`, `17 s`, `4 min 5 s`, `3 h 2 min`, `5 d 1 h`. */
export function duration(ms) {
  const seconds = Math.max(0, ms / 1000);
  if (seconds < 1) return `${seconds < 0.1 && seconds ? Math.round(seconds * 1000) + " ms" : seconds.toFixed(1) + " s"}`;
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  const [long, short, of, names] =
    seconds < 3600 ? [60, 1, seconds, ["min", "s"]]
    : seconds < 86400 ? [3600, 60, seconds, ["h", "min"]]
    : [86400, 3600, seconds, ["d", "h"]];
  const rest = Math.floor((of % long) / short);
  return `${Math.floor(of / long)} ${names[0]}${rest ? ` ${rest} ${names[1]}` : ""}`;
}

/** `just now`, `17 s ago`, `4 min ago`: no more exactly than people ask. */
export function ago(at, now) {
  const ms = now - Date.parse(at);
  return ms < 1000 ? "just now" : `${duration(ms).split(" ").slice(0, 2).join(" ")} ago`;
}

const STEPS_S = [0.1, 0.5, 1, 5, 10, 30, 60, 300, 600, 1800, 3600, 10800, 21600, 43200, 86400, 604800, 2592000];

/** Round moments between two, in ms, at most `most`, each with its text. */
export function moments(from, to, most) {
  const step = (STEPS_S.find((one) => (to - from) / 1000 / one <= most) ?? STEPS_S.at(-1)) * 1000;
  const shift = new Date(to).getTimezoneOffset() * 60_000;
  const found = [];
  for (let at = Math.ceil((from - shift) / step) * step + shift; at <= to; at += step) {
    const moment = new Date(at);
    const clock = moment.toLocaleTimeString("en-GB");
    const text = step >= 86_400_000 ? day(moment) : step >= 60_000 ? clock.slice(0, 5) : clock;
    found.push([at, step < 1000 ? `${clock}.${Math.floor(moment.getMilliseconds() / 100)}` : text]);
  }
  return found;
}

/** Who made a change: `ann (game-server 2.3.1, 10.0.0.7)`, as far as it is known. */
export function author({ by, program, address }) {
  const where = [program, address].filter(Boolean).join(", ");
  return by && where ? `${by} (${where})` : by || where;
}

/** The title of a history entry. The API keeps an older wording for rollbacks because released SDKs match it. */
export function activityTitle({ what, is_undo: isUndo }) {
  const title = what.replace(" went back", " rolled back").replace(", and deleted were ", ", and deleted ").replace(" deleted came back", " restored");
  return isUndo ? `undid the rollback of ${title.replace(/( was| were)? rolled back/, "")}` : title;
}
