// The table of events that the live page, the search, a case and a block share. The node reports its rows without proof.

import { severity } from './badges.js';
import { clipped, h } from './dom.js';
import { clock, msOf, number, short } from './format.js';
import { note, nowrap, tableAround, tableRow, toned } from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink, href, subjectLink } from './routes.js';

/** @import { Content } from './dom.js' */
/** @import { ListedEvent } from './types.js' */
/** @typedef {{newest: ListedEvent, first_ms: number, count: number}} Repeats The events of one row. */

export const EVENT_COLUMNS = ['Time', 'Severity', 'Event', 'Subject', 'Producer', 'Tenant', 'Count'];
const APPLIED = ['event.applied', 'agent.applied', 'verdict.recorded'];

/**
 * Adds an event to the row of the events that differ from it only in time, labels and payload, and moves that row to the end.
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

/** Links the count to a search that lists each event. @param {Repeats} repeats @returns {Content} */
function countCell({ newest: { event, time }, first_ms, count }) {
  if (count === 1 || !event) return null;
  const { producer, tenant, type, entity_kind: kind, entity_value: value } = event;
  const each = href(['search'], {
    since: String(first_ms),
    until: String(msOf(time) + 1),
    tenant,
    producer,
    type,
    kind: value && kind,
    value,
    fold: 'no',
  });
  return h('a', { href: each, title: `since ${clock(first_ms)}` }, nowrap(`${number(count)} times`));
}

/** @param {Repeats} repeats */
export function eventRow(repeats) {
  const { id, kind, event, outcome, time, producer_name } = repeats.newest;
  const name = clipped(event ? event.title || event.type : (kind ?? 'rejected event'));
  const ending = outcome.code;
  return tableRow(EVENT_COLUMNS, [
    nowrap(clock(time)),
    event?.severity_id ? severity(event.severity_id) : null,
    [
      id ? eventLink(id, name) : name,
      event?.title && note(clipped(event.type)),
      !APPLIED.includes(ending) && note(event ? toned('warning', clipped(ending)) : clipped(ending)),
    ],
    event && subjectLink(event.entity_kind, event.entity_value, null, clipped),
    event && lookedUp(producer_name || short(event.producer, 8)),
    event && clipped(event.tenant),
    countCell(repeats),
  ]);
}

/** @param {ListedEvent[]} events @param {{fold?: boolean}} [options] A folded table needs the newest event first. */
export function eventsTable(events, { fold = true } = {}) {
  /** @type {Map<string, Repeats>} */
  const folded = new Map();
  if (fold) for (const event of events.toReversed()) foldInto(folded, event);
  const rows = fold
    ? [...folded.values()].reverse()
    : events.map((newest) => ({ newest, first_ms: msOf(newest.time), count: 1 }));
  return h(
    'div',
    { class: fold ? 'events' : 'events unfolded' },
    tableAround(EVENT_COLUMNS, h('tbody', {}, rows.map(eventRow))),
  );
}
