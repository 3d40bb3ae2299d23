// The table of events that the page Events, a subject and a block share. The node reports its rows without proof.

import { severity } from './badges.js';
import { clipped, h } from './dom.js';
import { clock, msOf, number, short } from './format.js';
import { ago, note, nowrap, tableAround, tableRow, toned } from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink, href, subjectLink } from './routes.js';
import { standingCell } from './standing.js';

/** @import { Content } from './dom.js' */
/** @import { ListedEvent } from './types.js' */
/** @typedef {{newest: ListedEvent, first_ms: number, count: number}} Repeats The events of one row. */
/**
 * @typedef {object} Look
 * @property {{since?: string | null, until?: string | null}} [partOf] The range of the search, if the rows lack some of its events.
 * @property {boolean} [hasStatus] Whether the caller runs `followStandings` on the rows.
 */

export const EVENT_COLUMNS = ['Event', 'Severity', 'Subject', 'Status', 'Target', 'Time', 'Count'];
/** A search follows ten empty pages, which takes a few seconds at worst. The user can then ask for more. */
const EMPTY_PAGES_MAX = 10;
const APPLIED = ['event.applied', 'agent.applied', 'verdict.recorded'];
/** An operator's request has no title. */
const REQUESTS = new Map([
  ['Rule.Deny.v1', 'Request to block'],
  ['Rule.Allow.v1', 'Request to allow'],
  ['Rule.Lift.v1', 'Request to lift a rule'],
  ['Rule.Approve.v1', 'Approval of a rule'],
]);

/**
 * Returns the first page that has events. A page is empty if the node has used its budget without a match.
 * @param {import('./view.js').View} view @param {import('./types.js').Query} query
 * @returns {Promise<import('answers').EventList>}
 */
export async function findEvents({ api, signal }, query) {
  let page = await api.json('/v1/events', query, signal);
  for (let pages = 0; pages < EMPTY_PAGES_MAX && page.events.length === 0 && page.next_page_token; pages++)
    page = await api.json('/v1/events', { ...query, page_token: page.next_page_token }, signal);
  return page;
}

/**
 * Adds an event to the row of the events that differ from it only in time, payload and labels other than `target`, and moves that row to the end.
 * @param {Map<string, Repeats>} rows @param {ListedEvent} item
 */
export function foldInto(rows, item) {
  const { id, event, outcome } = item;
  const time_ms = msOf(item.time);
  const key = JSON.stringify(
    event
      ? [
          event.producer,
          event.tenant,
          event.type,
          event.title,
          event.labels?.target,
          event.entity_kind,
          event.entity_value,
          event.severity_id,
          outcome.number,
        ]
      : [id, outcome.number],
  );
  const { first_ms = time_ms, count = 0 } = rows.get(key) ?? {};
  rows.delete(key);
  rows.set(key, { newest: item, first_ms: Math.min(first_ms, time_ms), count: count + 1 });
}

/**
 * Links the count to a search that lists each event. A part of a search has no true count, so its rows only say that they repeat.
 * @param {Repeats} repeats @param {Look['partOf']} partOf @returns {Content}
 */
function countCell({ newest: { event, time }, first_ms, count }, partOf) {
  if (count === 1 || !event) return null;
  const { producer, tenant, type, entity_kind: kind, entity_value: value } = event;
  const each = href(['events'], {
    ...(partOf ?? { since: new Date(first_ms).toJSON(), until: new Date(msOf(time) + 1).toJSON() }),
    tenant,
    producer,
    type,
    kind: value && kind,
    subject: value,
    title: event.title,
    target: event.labels?.target,
    fold: 'no',
  });
  if (partOf) return h('a', { href: each }, 'repeated');
  return h('a', { href: each, title: `since ${clock(first_ms)}` }, nowrap(`${number(count)} times`));
}

/** Returns the name of a network, such as `AS64500 Example`. @param {Record<string, string>} labels */
export function networkName({ geo_asn, geo_org = '' }) {
  return geo_asn && `AS${geo_asn} ${geo_org}`.trim();
}

/** Returns the country and the network of an event's address, if its gateway has added them. @param {Record<string, string>} [labels] */
export function placeOf(labels = {}) {
  return [labels.geo_country, networkName(labels)].filter(Boolean).join(' · ');
}

/** @param {Record<string, string>} [labels] */
export function whereFrom(labels = {}) {
  const place = placeOf(labels);
  return place && note(clipped(place));
}

/** @param {Repeats} repeats @param {Look} look */
export function eventRow(repeats, { partOf, hasStatus }) {
  const { id, kind, event, outcome, time, height, producer_name } = repeats.newest;
  const name = clipped(
    event ? event.title || REQUESTS.get(event.type) || event.type : (kind ?? 'rejected event'),
  );
  const target = event?.labels?.target;
  const ending = outcome.code;
  return tableRow(EVENT_COLUMNS, [
    [
      id ? eventLink(id, name) : name,
      event && note(lookedUp(producer_name || short(event.producer, 8)), ' · ', clipped(event.tenant)),
      !APPLIED.includes(ending) && note(event ? toned('warning', clipped(ending)) : clipped(ending)),
    ],
    event?.severity_id ? severity(event.severity_id) : null,
    event && [subjectLink(event.entity_kind, event.entity_value, null, clipped), whereFrom(event.labels)],
    hasStatus && event && standingCell(event, Number(height)),
    target && h('a', { href: href(['events'], { target }) }, clipped(target)),
    ago(time),
    countCell(repeats, partOf),
  ]);
}

/** @param {ListedEvent[]} events @param {Look & {fold?: boolean}} [options] A folded table needs the newest event first. */
export function eventsTable(events, { fold = true, ...look } = {}) {
  /** @type {Map<string, Repeats>} */
  const folded = new Map();
  if (fold) for (const event of events.toReversed()) foldInto(folded, event);
  const rows = fold
    ? [...folded.values()].reverse()
    : events.map((newest) => ({ newest, first_ms: msOf(newest.time), count: 1 }));
  const body = h(
    'tbody',
    {},
    rows.map((repeats) => eventRow(repeats, look)),
  );
  return h('div', { class: 'events' }, tableAround(EVENT_COLUMNS, body));
}
