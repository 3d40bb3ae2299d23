// Formats numbers and times. A missing number is "unknown", never 0. Times are in UTC, as on the command line.

/** @typedef {number | null | undefined} Measured */

export const MINUTE_MS = 60_000;
export const HOUR_MS = 60 * MINUTE_MS;
export const DAY_MS = 24 * HOUR_MS;
const UNKNOWN = 'unknown';
const DIGITS = new Intl.NumberFormat('en-US', { maximumFractionDigits: 1 });

/** The severities of events, by their number. */
export const SEVERITIES = ['unknown', 'informational', 'low', 'medium', 'high', 'critical', 'fatal'];

let clockErrorMs = 0;

/** Returns the time by which ages are measured. It follows the nodes if this computer's clock is wrong. */
export function now() {
  return Date.now() + clockErrorMs;
}

/** @param {number} errorMs How far the nodes' clocks are ahead of this computer's. */
export function correctClock(errorMs) {
  clockErrorMs = errorMs;
}

/** @param {Measured} value */
export function number(value) {
  if (typeof value !== 'number') return UNKNOWN;
  if (value > 0 && value < 0.1) return '< 0.1';
  return DIGITS.format(value >= 100 ? Math.round(value) : value);
}

/** Returns "1 rule" or "2 rules". @param {number} count @param {string} one */
export function plural(count, one, many = `${one}s`) {
  return `${number(count)} ${count === 1 ? one : many}`;
}

/** Rounds down, so that a score below a threshold never looks equal to it. @param {Measured} bp */
export function percent(bp) {
  return typeof bp === 'number' ? `${DIGITS.format(Math.floor(bp / 10) / 10)} %` : UNKNOWN;
}

/** @param {Measured} ms */
export function duration(ms) {
  if (typeof ms !== 'number') return UNKNOWN;
  if (ms < 1000) return `${number(ms < 10 ? ms : Math.round(ms))} ms`;
  if (ms < 10_000) return `${number(ms / 1000)} s`;
  if (ms < 2 * MINUTE_MS) return `${Math.round(ms / 1000)} s`;
  if (ms < 2 * HOUR_MS) return `${Math.round(ms / MINUTE_MS)} min`;
  if (ms < 2 * DAY_MS) return `${Math.round(ms / HOUR_MS)} h`;
  return `${number(Math.round(ms / DAY_MS))} days`;
}

/** Returns the ms since 1970 of a time. A missing time is NaN. @param {Measured | string} time */
export function msOf(time) {
  return typeof time === 'string' ? Date.parse(time) : (time ?? NaN);
}

/** Returns "in 41 min" or "2 s ago". @param {number | string} time */
export function relative(time) {
  const ahead = msOf(time) - now();
  if (Math.abs(ahead) < 1000) return 'just now';
  const span = duration(Math.round(Math.abs(ahead) / 1000) * 1000);
  return ahead > 0 ? `in ${span}` : `${span} ago`;
}

/** Returns "2027-01-31 14:02:10 UTC". @param {Measured | string} at @param {'minutes' | 'seconds' | 'ms'} [precision] */
export function clock(at, precision = 'seconds') {
  const [day, time] = new Date(msOf(at)).toJSON()?.split('T') ?? [];
  return day && time ? `${day} ${time.slice(0, { minutes: 5, seconds: 8, ms: 12 }[precision])} UTC` : UNKNOWN;
}

/** Shortens a hash. @param {string} hex */
export function short(hex, digits = 12) {
  return `${hex.slice(0, digits)}…`;
}

/** Returns "a, b and c". @param {string[]} names */
export function listed(names) {
  return new Intl.ListFormat('en-GB').format(names);
}

/** Makes a sentence of a phrase that the node or the verifier wrote. @param {string} text */
export function sentence(text) {
  // A first word with a digit, dot or hyphen is a name, and keeps its case.
  const opened = text.replace(/^[a-z](?=[a-z]*([ ,:;]|$))/, (first) => first.toUpperCase());
  return text === '' || /[.!?]$/.test(text) ? opened : `${opened}.`;
}

/** @param {number} id */
export function severityName(id) {
  return SEVERITIES[id] ?? 'other';
}

/** Returns the 64 digits of a hash in lower case, or null. @param {string | null} text */
export function parseHash(text) {
  const digits = text?.trim().toLowerCase() ?? '';
  return /^[0-9a-f]{64}$/.test(digits) ? digits : null;
}
