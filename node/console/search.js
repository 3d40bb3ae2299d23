// The search for events. The fragment has the parameters of `/v1/events`. The list is the node's word, and a button proves its events.

import { ApiError } from './api.js';
import { partialNote, proven, reportedList } from './badges.js';
import { barChart } from './charts.js';
import { h, replace } from './dom.js';
import { exportEvents } from './export.js';
import { changed, filterForm } from './filters.js';
import { SEVERITIES, duration, number, plural } from './format.js';
import { eventsTable } from './listing.js';
import { card, failedProof, lead, linkButton, mark, note, refusalBox, toned } from './parts.js';
import { rangeLinks, timeRange } from './range.js';
import { KINDS, guessSubject } from './routes.js';
import { refusalAsValue } from './view.js';

/** @import { Content } from './dom.js' */
/** @import { Field } from './filters.js' */
/** @import { Range } from './range.js' */
/** @import { Counts, EventList } from 'answers' */
/** @import { ListedEvent, Query } from './types.js' */
/** @import { View } from './view.js' */

const ANY = ['', 'any'];
/** @type {Field[]} */
const FIELDS = [
  ['since', 'Since', '24h'],
  ['until', 'Until (UTC)', 'now'],
  ['value', 'Subject', 'any'],
  ['kind', 'Kind of subject', [ANY, ...KINDS.map((kind) => [kind, kind])]],
  ['producer', 'Producer', 'any'],
  [
    'severity',
    'Severity, at least',
    [ANY, ...SEVERITIES.slice(1).map((name, index) => [String(index + 1), name])],
  ],
  ['type', 'Type', 'any'],
  ['label', 'Label', 'name=value'],
  ['outcome', 'Outcome', 'any'],
  ['resource', 'Resource', 'any'],
  ['correlation_id', 'Case', 'any'],
  ['tenant', 'Tenant', 'any'],
];

/** @param {URLSearchParams} query @param {Range} range @returns {Query} */
function filterOf(query, { since, until }) {
  const filter = Object.fromEntries(FIELDS.map(([name]) => [name, query.get(name)]));
  const { kind, value } = filter.value && !filter.kind ? guessSubject(filter.value) : filter;
  // The browser's clock may be behind, so an open range stays open.
  return { ...filter, kind, value: null, subject: value, since, until: filter.until && until };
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

/** @param {View} view @param {Query} filter @param {ListedEvent[]} events */
function resultsCard(view, filter, events) {
  const { route } = view;
  const fold = route.query.get('fold') !== 'no';
  const draw = (/** @type {ListedEvent[]} */ shown) => eventsTable(shown, { fold });
  const [list, status] = [
    h('div', { class: 'stack' }, draw(events)),
    h('span', { class: 'muted', role: 'status' }),
  ];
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
    return 'A proof covers an event, but not that the list is complete.';
  };
  return card(
    null,
    h(
      'div',
      { class: 'actions' },
      button(`Verify ${plural(events.length, 'event')}`, verify),
      button('Export CSV', () => exportEvents(view, filter, 'csv')),
      button('Export JSON lines', () => exportEvents(view, filter, 'jsonl')),
      linkButton(
        fold ? 'Show each event' : 'Fold repeated events',
        changed(route, { fold: fold ? 'no' : null }),
      ),
      status,
    ),
    list,
  );
}

/** @param {Counts} top @param {Range} range */
function conclusion({ events, as_of: { complete_since } }, range) {
  if (events === 0) return `No event matches ${range.label}.`;
  return `${complete_since === null ? '' : 'At least '}${number(events)} ${events === 1 ? 'event matches' : 'events match'} ${range.label}.`;
}

/** @param {View} view */
export function searchPage(view) {
  const { api, route, signal } = view;
  const from = route.query.get('from');
  return view.run(async () => {
    const range = timeRange(route.query);
    const form = card(null, filterForm(route, FIELDS, 'Search'), range && rangeLinks(route, range));
    if (!range)
      return view.show(
        lead(
          'The time range is invalid.',
          h(
            'p',
            {},
            'Write an age such as 24h, or a time such as 2027-01-31 14:00. The range must end after it begins.',
          ),
        ),
        form,
      );
    const filter = filterOf(route.query, range);
    /** @type {EventList | ApiError} */
    const found = await api.json('/v1/events', { ...filter, page_token: from }, signal).catch(refusalAsValue);
    if (found instanceof ApiError) {
      if (found.status !== 400 && found.status !== 404) throw found;
      return view.show(lead('The node refuses this filter.'), refusalBox(found), form);
    }
    /** @type {Counts} */
    const top = await api.json('/v1/top/time', { ...filter, step_ms: range.step_ms }, signal);
    const { events, next_page_token: next } = found;
    view.show(
      lead(conclusion(top, range), partialNote(top), reportedList()),
      form,
      top.groups.length > 1 &&
        h(
          'section',
          { class: 'card low' },
          h('h2', {}, `Events in each ${duration(range.step_ms)}`),
          barChart(
            `Events ${range.label}`,
            range,
            top.groups.map((group) => [Number(group.key), group.events]),
          ),
        ),
      events.length > 0 && resultsCard(view, filter, events),
      events.length === 0 && next && note('The node has searched only a part of the range so far.'),
      h(
        'div',
        { class: 'actions' },
        from && linkButton('Newest events', changed(route, { from: null })),
        next && linkButton('Older events', changed(route, { from: next })),
      ),
    );
  });
}
