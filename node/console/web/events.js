// The page Events: a search, a case or the live list. The node reports the rows, and a button verifies them.

import { ApiError } from './api.js';
import { loaded, partialNote, proven, reportedList, whenLoaded } from './badges.js';
import { STATUS_EVENTS, statusCard } from './case.js';
import { barChart } from './charts.js';
import { h, kept, replace } from './dom.js';
import { exportEvents } from './export.js';
import { changed, filterBar, pager } from './filters.js';
import { SEVERITIES, number, plural } from './format.js';
import { eventsTable, findEvents } from './listing.js';
import { showLive } from './live.js';
import {
  card,
  empty,
  failedProof,
  lead,
  linkButton,
  mark,
  note,
  pageHead,
  refusalBox,
  segments,
  toned,
} from './parts.js';
import { rangeLinks, timeRange } from './range.js';
import { KINDS, guessSubject } from './routes.js';
import { followStandings } from './standing.js';

/** @import { Route } from './routes.js' */
/** @import { Content } from './dom.js' */
/** @import { Field } from './filters.js' */
/** @import { Range } from './range.js' */
/** @import { Counts, EventList } from 'answers' */
/** @import { ListedEvent, Query } from './types.js' */
/** @import { View } from './view.js' */

/** A proof costs one request for each event, so a page has 50. */
const PAGE_ROWS = 50;
const ANY = ['', 'any'];
/** The filters that the live list has too. @type {Field[]} */
const LIVE_FIELDS = [
  ['title', 'Title', 'Any attack'],
  ['subject', 'Subject', 'Any address'],
  ['target', 'Target', 'Any victim'],
  [
    'severity',
    'Severity',
    [ANY, ...SEVERITIES.slice(1).map((name, index) => [String(index + 1), `${name} or more`])],
  ],
  ['type', 'Type', 'any'],
  ['correlation_id', 'Case', 'any'],
];
/** @type {Field[]} */
const FIELDS = [
  ...LIVE_FIELDS,
  ['since', 'Since', '24h'],
  ['until', 'Until (UTC)', 'now'],
  ['kind', 'Kind of subject', [ANY, ...KINDS.map((kind) => [kind, kind])]],
  ['producer', 'Detector', 'any'],
  ['label', 'Label', 'name=value'],
  ['outcome', 'Outcome', 'any'],
  ['resource', 'Resource', 'any'],
  ['tenant', 'Tenant', 'any'],
];
/** These filters ask for certain events, which may be requests, verdicts or evidence. */
const NAMING_FILTERS = ['type', 'correlation_id', 'producer', 'outcome', 'resource'];
/** A phone shows one field, so that the first events are in sight. */
const INLINE = { inline: matchMedia('(max-width: 40rem)').matches ? 1 : 4 };

/** The sync of one list has thousands of events, which would bury the attacks. @param {URLSearchParams} query */
function showsOnlyFindings(query) {
  if (query.has('findings')) return query.get('findings') === 'true';
  return !NAMING_FILTERS.some((name) => query.get(name));
}

/** @param {URLSearchParams} query @returns {Record<string, string | null>} */
function filterOf(query) {
  const filter = Object.fromEntries(FIELDS.map(([name]) => [name, query.get(name)]));
  filter.findings = showsOnlyFindings(query) ? 'true' : null;
  if (!filter.subject) return filter;
  const { kind, value } = guessSubject(filter.kind ? `${filter.kind} ${filter.subject}` : filter.subject);
  return { ...filter, kind, subject: value };
}

/** Returns the choices between findings and all events, and between the past and the present. @param {Route} route */
function switches(route) {
  const isLive = route.query.has('live');
  const onlyFindings = showsOnlyFindings(route.query);
  return [
    segments('Show', [
      ['Findings', changed(route, { findings: 'true', from: null }), onlyFindings],
      ['All events', changed(route, { findings: 'false', from: null }), !onlyFindings],
    ]),
    segments('Mode', [
      ['History', changed(route, { live: null }), !isLive],
      ['Live', changed(route, { live: 'on', from: null }), isLive],
    ]),
  ];
}

/** Replaces the listed events by those that their receipts prove. @param {View} view @param {ListedEvent[]} events @param {(events: ListedEvent[]) => HTMLElement} draw */
async function provenEvents(view, events, draw) {
  const chain = await view.chain();
  const checked = [];
  /** @type {Content} */
  let badge = h(
    'div',
    {},
    h('span', { class: 'badge ok', 'data-proof': 'verified' }, mark(), 'each event below is proven'),
  );
  // A repeated event would count several times.
  for (const { id } of new Map(events.map((one) => [String(one.id).toLowerCase(), one])).values()) {
    const result = await chain.item(String(id), view.signal);
    if (result.proof === 'failed')
      return [
        failedProof(result.failure),
        note('An event fails its proof, so the console shows none of this page.'),
      ];
    checked.push(result.value);
    if (result.proof === 'unchecked') badge = proven(result);
  }
  return [badge, draw(checked)];
}

/** @param {View} view @param {Query} filter @param {EventList} found */
function resultsCard(view, filter, found) {
  const { route } = view;
  const { events, next_page_token: next } = found;
  if (events.length === 0) {
    const advice = next
      ? empty('No match among the newest events.', 'The next page searches older ones.')
      : empty(
          'No event to show.',
          filter.kind === 'cidr' && 'A prefix does not find the events of its addresses. ',
          filter.findings
            ? 'Remove a filter, choose a longer time, or show all events.'
            : 'Remove a filter, or choose a longer time.',
        );
    return card(null, advice, partialNote(found), pager(route, next));
  }

  const fold = route.query.get('fold') !== 'no' && !filter.correlation_id;
  const isWhole = !next && !route.query.has('from');
  const partOf = isWhole ? undefined : { since: route.query.get('since'), until: route.query.get('until') };
  const draw = (/** @type {ListedEvent[]} */ shown) => eventsTable(shown, { fold, partOf, hasStatus: true });
  const [list, status] = [
    h('div', { class: 'stack' }, draw(events)),
    h('span', { class: 'note status', role: 'status' }),
  ];
  followStandings(view, list);
  let isBusy = false;
  const button = (/** @type {string} */ text, /** @type {() => Promise<Content>} */ work) => {
    const element = h('button', { type: 'button' }, text);
    element.addEventListener('click', async () => {
      if (isBusy) return;
      isBusy = true;
      replace(status, 'Working…');
      replace(status, await work().catch((error) => toned('failed', String(error.message))));
      isBusy = false;
    });
    return element;
  };
  const verify = async () => {
    replace(list, await provenEvents(view, events, draw));
    return 'A proof covers an event, but not that the list is complete, nor the status of a subject.';
  };
  return card(
    null,
    pageHead(
      reportedList(),
      button(`Verify ${plural(events.length, 'event')}`, verify),
      button('Export CSV', () => exportEvents(view, filter, 'csv')),
      button('Export JSON lines', () => exportEvents(view, filter, 'jsonl')),
      !filter.correlation_id &&
        linkButton(
          fold ? 'Show each event' : 'Fold repeated events',
          changed(route, { fold: fold ? 'no' : null }),
        ),
    ),
    status,
    list,
    pager(route, next),
  );
}

/** @param {Counts} top @param {string} when */
function conclusion({ events, covers_since, as_of }, when) {
  const isPartial = Boolean(covers_since ?? as_of.complete_since);
  if (events === 0) return isPartial ? 'None of the newest events matches.' : `No event matches ${when}.`;
  return `${isPartial ? 'At least ' : ''}${number(events)} ${events === 1 ? 'event matches' : 'events match'} ${when}.`;
}

/** @param {Route} route @param {Range} range @param {Counts} top */
function chart(route, range, { groups }) {
  const zoom = (/** @type {number} */ since, /** @type {number} */ until) =>
    changed(route, { since: new Date(since).toJSON(), until: new Date(until).toJSON(), from: null });
  return (
    groups.length > 1 &&
    h(
      'div',
      { class: 'low' },
      barChart(
        `Events ${range.label}`,
        range,
        groups.map(({ key, events }) => [Number(key), events]),
        zoom,
      ),
    )
  );
}

/** @param {View} view @param {Range} range */
function showSearch(view, range) {
  const { api, route, signal } = view;
  const { target, label, since, until, ...rest } = filterOf(route.query);
  const { correlation_id } = rest;
  const isWholeCase = Boolean(correlation_id && !since);
  const labels = [label, target && `target=${target}`].flatMap((text) => text || []);
  // The browser's clock may be behind, so an open range stays open.
  const filter = {
    ...rest,
    label: labels,
    since: isWholeCase ? null : range.since,
    until: until && range.until,
  };
  const page = {
    page_size: PAGE_ROWS,
    page_token: route.query.get('from'),
    oldest_first: correlation_id && true,
  };

  // The node serves one search of a client at a time, and the rows come first.
  /** @type {Promise<EventList>} */
  let rows;
  const ask = (/** @type {string} */ path, /** @type {Query} */ query) =>
    rows.then(() => api.json(path, query, signal));
  const list = view.source(async () => {
    rows = findEvents(view, { ...filter, ...page });
    return kept(resultsCard(view, filter, await rows));
  });
  const top = view.source(() => ask('/v1/top/time', { ...filter, step_ms: range.step_ms }));
  const statuses =
    correlation_id && view.source(() => ask('/v1/events', { correlation_id, page_size: STATUS_EVENTS }));

  return view.render(() => {
    const form = filterBar(route, FIELDS, INLINE);
    if (list.value instanceof ApiError) {
      if (list.value.status !== 400 && list.value.status !== 404) throw list.value;
      return [lead('The node refuses this filter.'), refusalBox(list.value), card(null, form)];
    }

    const counts = loaded(top.value);
    const heading = counts ? conclusion(counts, isWholeCase ? 'in this case' : range.label) : 'Events';
    return [
      pageHead(
        lead(heading, counts && partialNote(counts)),
        !isWholeCase && rangeLinks(route, range),
        switches(route),
      ),
      card(null, form, counts && !isWholeCase && chart(route, range, counts)),
      statuses && whenLoaded(statuses.value, statusCard),
      whenLoaded(list.value, (results) => results),
    ];
  });
}

/** @param {View} view */
export async function eventsPage(view) {
  const { route } = view;
  if (route.query.has('live'))
    return showLive(view, filterOf(route.query), filterBar(route, LIVE_FIELDS, INLINE), switches(route));

  const range = timeRange(route.query);
  if (range) return showSearch(view, range);
  const advice =
    'Write an age such as 24h, or a time such as 2027-01-31 14:00. The range must end after it begins.';
  view.show(
    lead('The time range is invalid.', h('p', {}, advice)),
    card(null, filterBar(route, FIELDS, INLINE)),
  );
}
