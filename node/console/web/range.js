// The time range of a page. `since` and `until` in its fragment are a span before now, such as `24h`, or a time in UTC.

import { changed } from './filters.js';
import { DAY_MS, HOUR_MS, MINUTE_MS, clock, duration } from './format.js';
import { segments } from './parts.js';

/** @import { Route } from './routes.js' */
/** @typedef {{since: number, until: number, step_ms: number, name: string, label: string}} Range `name` is the text of `since`. */

const SPANS = ['1h', '24h', '7d', '30d'];
/** @type {Record<string, number>} */
const UNITS = { s: 1000, m: MINUTE_MS, h: HOUR_MS, d: DAY_MS };
const STEPS_MS = [1000, 5000, 10_000, MINUTE_MS, 5 * MINUTE_MS, 30 * MINUTE_MS, 3 * HOUR_MS, 12 * HOUR_MS];
/** A chart has at most 60 bars, so that each is visible on a phone. */
const BARS_MAX = 60;

/** Reads `24h`, milliseconds, or a time as `clock` or RFC 3339 writes it. Other text gives NaN. @param {string} text @param {number} now */
function parseTime(text, now) {
  const [, count, unit = ''] = /^(\d+)([smhd])$/.exec(text) ?? [];
  if (count) return Math.max(now - Number(count) * (UNITS[unit] ?? NaN), 0);
  if (/^\d{1,15}$/.test(text)) return Number(text);
  const [, day, time = '00:00', zone = 'Z'] =
    /^(\d{4}-\d\d-\d\d)(?:[ T]([\d:.]+)(?:(Z|[+-]\d\d:\d\d)| UTC)?)?$/.exec(text) ?? [];
  return day ? Date.parse(`${day}T${time}${zone}`) : NaN;
}

/** Returns null if a time is invalid or the range is empty. @param {URLSearchParams} query @returns {Range | null} */
export function timeRange(query, fallback = '24h') {
  const now = Date.now();
  const [name, end] = [query.get('since')?.trim() || fallback, query.get('until')?.trim()];
  const [since, until] = [parseTime(name, now), end ? parseTime(end, now) : now];
  if (!(since >= 0 && since < until)) return null;
  const least = (until - since) / BARS_MAX;
  const step_ms = STEPS_MS.find((step) => step >= least) ?? Math.ceil(least / DAY_MS) * DAY_MS;
  const open = /^\d+[smhd]$/.test(name) ? `in the last ${duration(until - since)}` : `since ${clock(since)}`;
  return { since, until, step_ms, name, label: end ? `from ${clock(since)} to ${clock(until)}` : open };
}

/** Returns links to the same page for the usual spans. @param {Route} route @param {Range} range */
export function rangeLinks(route, range) {
  const current = route.query.get('until') ? null : range.name;
  return segments(
    'Time range',
    SPANS.map((since) => [since, changed(route, { since, until: null, from: null }), since === current]),
  );
}
