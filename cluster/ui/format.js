// Formatting of numbers, times and authors, and parsing of the times that users enter.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

export const formatCount = (number) => Number(number).toLocaleString("en");
export const pluralize = (number, singular, plural = `${singular}s`) =>
  `${formatCount(number)} ${Number(number) === 1 ? singular : plural}`;

export function formatSize(bytes) {
  if (bytes === null || bytes === undefined) return "–";
  const unitIndex = Math.min(UNITS.length - 1, Math.max(0, Math.floor(Math.log2(bytes || 1) / 10)));
  const value = bytes / 1024 ** unitIndex;
  return `${unitIndex && value < 100 ? value.toFixed(1) : Math.round(value)} ${UNITS[unitIndex]}`;
}

/** Returns a time such as `12:03:11`, preceded by the date unless it is today. */
export function formatTime(at, now = Date.now()) {
  const moment = new Date(at);
  const timeOfDay = moment.toLocaleTimeString("en-GB");
  return moment.toDateString() === new Date(now).toDateString() ? timeOfDay : `${formatDay(moment)} ${timeOfDay}`;
}

/** Returns a time such as `12:03:11.250`. Only this identifies a state, because a whole second means its end. */
export const formatExactTime = (at, now) => `${formatTime(at, now)}.${`${new Date(at).getMilliseconds()}`.padStart(3, "0")}`;

/** The last moment that does not include a change made at that time. */
export const instantBefore = (at) => new Date(Date.parse(at) - 1).toISOString();

export const formatDay = (moment) => moment.toLocaleDateString("en-GB", { day: "numeric", month: "short" });

/**
 * Converts a moment that the user entered to the form of the API. A time of day such as `14:05` becomes
 * `14:05=TIMESTAMP`, which means the label of that name if it exists, and otherwise that time of today in the browser's
 * time zone. `yesterday` or a date may precede it. Other moments are left for the node to resolve.
 */
export function resolveMoment(at, now) {
  const date = new Date(now);
  if (at.startsWith("yesterday")) date.setDate(date.getDate() - 1);
  if (at === "yesterday") return `${at}=${date.toISOString()}`;
  const match = /^(?:(?:today|yesterday|(\d{4})-(\d\d)-(\d\d))[ T])?([01]?\d|2[0-3]):([0-5]\d)(?::([0-5]\d)(?:\.(\d{1,3}))?)?$/.exec(at);
  if (!match) return at;
  const [, year, month, day, hours, minutes, seconds, fraction] = match;
  if (year) date.setFullYear(year, month - 1, day);
  if (year && date.getMonth() !== month - 1) return at;  // there is no such day
  date.setHours(hours, minutes, seconds ?? 0, (fraction ?? "").padEnd(3, "0"));
  // The start of daylight saving time skips an hour. The node rejects the unresolved time.
  if (date.getHours() !== Number(hours)) return at;
  // The end of daylight saving time repeats an hour. The later occurrence is used if it has passed.
  const hourLater = new Date(+date + 3600e3);
  if (hourLater <= now && hourLater.getHours() === date.getHours()) date.setTime(+hourLater);
  if (seconds && !fraction) date.setTime(Math.min(+date + 999, Math.max(+date, now)));  // a whole second means its end
  return `${at}=${date.toISOString()}`;
}

/** Formats the `only` of a rollback. In a response, the text of several paths is a JSON array. */
export function formatOnly(only) {
  try {
    return (only.startsWith?.('["') ? JSON.parse(only) : [only].flat()).join(", ");
  } catch {
    return only;
  }
}

/** Formats a moment for an input field. A timestamp becomes a local time, with its day unless that is today. A label loses its @. */
export function formatTimeInput(at, now) {
  if (!/^\d{4}-.*(Z|[+-]\d\d:\d\d)$/.test(at) || Number.isNaN(Date.parse(at))) return at.replace(/^@/, "");
  const yesterday = new Date(now);
  yesterday.setDate(yesterday.getDate() - 1);
  const [day, ...namedDays] = [at, now, yesterday].map((time) => new Date(time).toLocaleDateString("sv"));  // YYYY-MM-DD
  return `${["", "yesterday "][namedDays.indexOf(day)] ?? `${day} `}${formatExactTime(at, at)}`;
}

const MS_BY_UNIT = {
  ms: 1, "s|sec|seconds?": 1e3, "m|min|minutes?": 60e3, "h|hours?": 3600e3, "d|days?": 86400e3, "w|weeks?": 604800e3,
};

/** Returns the milliseconds of a relative time such as `1h30m ago`, or null for any other text. */
export function parseAgo(text) {
  if (!/^([\d.]+ ?[a-z]+ ?)+ ago$/.test(text)) return null;
  const msOf = (unit) => Object.entries(MS_BY_UNIT).find(([names]) => new RegExp(`^(${names})$`).test(unit))?.[1];
  const agoMs = [...text.matchAll(/([\d.]+) ?([a-z]+)/g)].reduce((sum, [, number, unit]) => sum + number * msOf(unit), 0);
  return Number.isNaN(agoMs) ? null : Math.round(agoMs);
}

/** Explains in the browser's time zone why a node has refused a time. */
export function describeFutureTime(time, now) {
  const [timeOfDay, nowInZone] = [new Date(time).toTimeString().slice(0, 5), new Date(now).toTimeString()];
  return `${formatDay(new Date(time))} ${timeOfDay} is in the future; the current time is ${nowInZone}. For another day or ` +
    `time zone, use a form such as yesterday ${timeOfDay} or 2027-01-05T${timeOfDay}+02:00`;
}

/** Returns a duration such as `0.3 s`, `17 s`, `4 min 5 s`, `3 h 2 min` or `5 d 1 h`. */
export function formatDuration(ms) {
  const seconds = Math.max(0, ms / 1000);
  if (seconds > 0 && seconds < 0.1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 1) return `${seconds.toFixed(1)} s`;
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  if (seconds < 3600) return formatInTwoUnits(seconds, "min", "s");
  if (seconds < 86400) return formatInTwoUnits(seconds, "h", "min");
  return formatInTwoUnits(seconds, "d", "h");
}

const SECONDS_PER_UNIT = { s: 1, min: 60, h: 3600, d: 86400 };

function formatInTwoUnits(seconds, majorUnit, minorUnit) {
  const major = Math.floor(seconds / SECONDS_PER_UNIT[majorUnit]);
  const minor = Math.floor((seconds % SECONDS_PER_UNIT[majorUnit]) / SECONDS_PER_UNIT[minorUnit]);
  return minor ? `${major} ${majorUnit} ${minor} ${minorUnit}` : `${major} ${majorUnit}`;
}

/** Returns an age in its largest unit only, such as `just now`, `17 s ago` or `4 min ago`. */
export function formatAgo(at, now) {
  const elapsedMs = now - Date.parse(at);
  return elapsedMs < 1000 ? "just now" : `${formatDuration(elapsedMs).split(" ").slice(0, 2).join(" ")} ago`;
}

const TICK_STEPS_S = [0.1, 0.5, 1, 5, 10, 30, 60, 300, 600, 1800, 3600, 10800, 21600, 43200, 86400, 172800, 604800, 2592000];

/** Returns `[timeMs, label]` for round local times between `from` and `to`, up to about `ticksMax` of them. */
export function axisTicks(from, to, ticksMax) {
  const stepMs = (TICK_STEPS_S.find((stepS) => (to - from) / 1000 / stepS <= ticksMax) ?? TICK_STEPS_S.at(-1)) * 1000;
  const zoneOffsetMs = new Date(to).getTimezoneOffset() * 60_000;
  const ticks = [];
  for (let at = Math.ceil((from - zoneOffsetMs) / stepMs) * stepMs + zoneOffsetMs; at <= to; at += stepMs) {
    ticks.push([at, tickLabel(new Date(at), stepMs)]);
  }
  return ticks;
}

function tickLabel(date, stepMs) {
  if (stepMs >= 86_400_000) return formatDay(date);
  const timeOfDay = date.toLocaleTimeString("en-GB");
  if (stepMs >= 60_000) return timeOfDay.slice(0, 5);
  if (stepMs >= 1000) return timeOfDay;
  return `${timeOfDay}.${Math.floor(date.getMilliseconds() / 100)}`;
}

/** Converts a JSON pointer to the path that users write, such as `players/ann/gold`. */
export const formatPath = (pointer) => pointer.replace(/^\//, "") || "entire state";

/** Returns the known parts of an author, such as `ann (game-server 2.3.1, 10.0.0.7)`. `by` is the token's name. */
export function formatAuthor({ by, program, address }) {
  const origin = [program, address].filter(Boolean).join(", ");
  return by && origin ? `${by} (${origin})` : by || origin;
}

export const activityTitle = ({ title, what }) => title ?? what;
