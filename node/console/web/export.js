// Saves the events of a search as CSV or JSON lines, with the columns of `cybermesh event list`.

import { h, printable } from './dom.js';
import { clock, plural, severityName } from './format.js';

/** @import { EventList } from 'answers' */
/** @import { ListedEvent, Query } from './types.js' */
/** @import { View } from './view.js' */

/** The browser keeps a whole file in memory, so an export ends after 10,000 events. */
const EVENTS_MAX = 10_000;
/** A page may be empty, so an export also ends after 100 requests. */
const PAGES_MAX = 100;
const COLUMNS = [
  'time',
  'producer',
  'subject',
  'severity',
  'title',
  'target',
  'outcome',
  'case',
  'event',
  'tenant',
  'type',
  'resource',
  'labels',
  'height',
];

/** @param {ListedEvent} listed */
function values({ id, event, outcome, time, height, producer_name }) {
  return [
    time,
    producer_name,
    event && `${event.entity_kind} ${event.entity_value}`,
    event && severityName(event.severity_id),
    event?.title || event?.type,
    event?.labels?.target,
    outcome.code,
    event?.correlation_id,
    id,
    event?.tenant,
    event?.type,
    event?.resource,
    event?.labels,
    height,
  ].map((value) => value ?? null);
}

/** Attackers choose the texts, so a cell has no control character, and a spreadsheet never runs it as a formula. @param {unknown} value */
function csvCell(value) {
  if (value === null || typeof value === 'number') return value ?? '';
  const text = printable(typeof value === 'string' ? value : JSON.stringify(value));
  return `"${/^\s*[=+\-@＝＋－＠]/.test(text) ? "'" : ''}${text.replaceAll('"', '""')}"`;
}

/**
 * Fetches the pages of a search and saves them as one file. The result says what the file contains.
 * @param {View} view @param {Query} filter @param {'csv' | 'jsonl'} format
 */
export async function exportEvents({ api, signal }, filter, format) {
  const rows = [];
  /** @type {EventList | undefined} */
  let page;
  let completeSince = null;
  for (
    let pages = 0;
    pages < PAGES_MAX && rows.length < EVENTS_MAX && page?.next_page_token !== null;
    pages++
  ) {
    page = /** @type {EventList} */ (
      await api.json(
        '/v1/events',
        { ...filter, page_token: page?.next_page_token, page_size: Math.min(1000, EVENTS_MAX - rows.length) },
        signal,
      )
    );
    rows.push(...page.events);
    completeSince = page.as_of.complete_since ?? completeSince;
  }
  const lines =
    format === 'csv'
      ? [COLUMNS, ...rows.map((row) => values(row).map(csvCell))].map((cells) => `${cells.join(',')}\r\n`)
      : rows.map((row) => `${JSON.stringify(row)}\n`);
  const file = URL.createObjectURL(new Blob(lines, { type: 'application/octet-stream' }));
  signal.addEventListener('abort', () => URL.revokeObjectURL(file));
  h('a', { href: file, download: `events.${format}` }).click();
  if (page?.next_page_token)
    return [
      `The file has only the newest ${plural(rows.length, 'event')}. `,
      h('code', {}, 'cybermesh event list --all'),
      ' exports all.',
    ];
  return `The file has ${plural(rows.length, 'event')}, without proof.${completeSince === null ? '' : ` It is complete only since ${clock(completeSince)}.`}`;
}
