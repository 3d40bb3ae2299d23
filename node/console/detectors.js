// The page of detectors: whether each one is alive, and how good its findings are. The node reports it without proof.

import { partialNote, reportedList } from './badges.js';
import { clipped, h } from './dom.js';
import { HOUR_MS, clock, duration, msOf, number, percent, plural, relative } from './format.js';
import { card, lead, note, nowrap, table, toned } from './parts.js';
import { rangeLinks, timeRange } from './range.js';
import { href } from './routes.js';

/** @import { Content } from './dom.js' */
/** @import { Range } from './range.js' */
/** @import { Detector, DetectorList, EventList } from 'answers' */
/** @import { View } from './view.js' */
/** @typedef {Detector & Detector['activity'] & {last?: string | null}} Entry `last` is the time of the last event, or null if the node keeps no event. */

/** The page looks up the last event of at most 16 silent keys, because each one costs a search. */
const LOOKUPS_MAX = 16;
/** A page has at most 1,000 keys. */
const KEYS_MAX = 1000;
const COLUMNS = [
  'Name',
  'Tenant',
  'State',
  'Last event',
  'Events',
  'Per hour',
  'Verdicts',
  'Conduct',
  'Quota',
];
const SOURCE_COLUMNS = [
  'Source',
  'Detector',
  'Tenant',
  'State',
  'Last report',
  'Read',
  'Filtered',
  'Refused',
  'Dropped',
  'Lag',
];
const WORST_FIRST = ['unreachable', 'stale', 'behind', 'healthy'];

/** Only a report shows that a detector lives now. @param {Entry} entry */
function stateOf({ sources, events }) {
  return (
    WORST_FIRST.find((state) => sources.some((source) => source.state === state)) ??
    (events === 0 ? 'silent' : 'active')
  );
}

/** @param {string} state */
function stateBadge(state) {
  return toned(state === 'healthy' ? 'ok' : state === 'active' ? 'neutral' : 'warning', state);
}

/** @param {Entry} entry @returns {Content[][]} */
function sourceRows({ name: owner, tenant, sources }) {
  return sources.map(({ name, state, reported_at, read, filtered, refused, dropped, unread_age_ms }) => [
    clipped(name),
    clipped(owner),
    clipped(tenant),
    nowrap(stateBadge(state)),
    nowrap(relative(reported_at)),
    ...[read, filtered, refused, dropped].map((count) => number(count)),
    unread_age_ms > 0 ? nowrap(duration(unread_age_ms)) : 'none',
  ]);
}

/** @param {Entry} entry */
function isPerson({ privileged, sources }) {
  return privileged && sources.length === 0;
}

/** @param {Entry} entry */
function needsAttention(entry) {
  return (
    entry.quarantined || entry.doubted || !(isPerson(entry) || ['healthy', 'active'].includes(stateOf(entry)))
  );
}

/** @param {Entry} entry @returns {Content} */
function lastEvent({ last }) {
  if (!last) return last === null ? 'never, or pruned' : 'unknown';
  return [nowrap(relative(last)), note(nowrap(clock(last)))];
}

/** @param {Entry} entry @param {Range} range @param {number} hours @returns {Content[]} */
function cells(entry, range, hours) {
  const { id, name, tenant, events, confirmed, refuted, false_positives, conduct_bp, quarantined, quota } =
    entry;
  const verdicts = [
    confirmed > 0 && `${number(confirmed)} confirmed`,
    refuted > 0 && `${number(refuted)} refuted`,
    false_positives > 0 && plural(false_positives, 'false positive'),
  ];
  const state = isPerson(entry) ? toned('neutral', stateOf(entry)) : stateBadge(stateOf(entry));
  return [
    h('a', { href: href(['search'], { since: range.name, producer: id }) }, clipped(name)),
    clipped(tenant),
    nowrap(
      quarantined ? toned('failed', 'in quarantine') : entry.doubted ? toned('warning', 'doubted') : state,
    ),
    lastEvent(entry),
    number(events),
    number(events && Math.ceil((10 * events) / hours) / 10),
    verdicts.some(Boolean) ? verdicts.map((text) => text && h('div', {}, nowrap(text))) : 'none',
    nowrap(percent(conduct_bp)),
    quota
      ? [
          nowrap(percent(100 * quota.percent)),
          note(`of ${number(quota.limit)} ${quota.unit} in ${duration(quota.period_ms)}`),
        ]
      : 'unused',
  ];
}

/** @param {Entry[]} detectors @param {Range} range */
function conclusion(detectors, range) {
  const [total, open] = [detectors.length, detectors.filter(needsAttention).length];
  if (total === 0) return 'No detector is registered.';
  if (open === 0)
    return toned(
      'ok',
      `${total === 1 ? 'The only detector has' : `All ${number(total)} detectors have`} reported ${range.label}.`,
    );
  return toned(
    'warning',
    `${number(open)} of ${plural(total, 'detector')} ${open === 1 ? 'is' : 'are'} silent${detectors.some((one) => stateOf(one) === 'behind') ? ' or behind' : ''}${detectors.some((one) => one.doubted) ? ' or doubted' : ''}${detectors.some((one) => one.quarantined) ? ' or in quarantine' : ''}.`,
  );
}

/** @param {View} view */
export function detectorsPage(view) {
  const { api, route, signal } = view;
  return view.run(async () => {
    const range = timeRange(route.query);
    if (!range)
      return view.show(
        lead('The time range is invalid.', h('p', {}, h('a', { href: '#/detectors' }, 'Show the last 24 h'))),
      );
    const filter = {
      since: range.since,
      until: route.query.get('until') && range.until,
      tenant: route.query.get('tenant'),
    };
    /** @type {DetectorList} */
    const list = await api.json('/v1/detectors', { ...filter, page_size: KEYS_MAX }, signal);
    /** @type {Entry[]} */
    const entries = list.detectors
      .filter(({ ended, sources }) => !ended || sources.length > 0)
      .map((key) => ({ ...key, ...key.activity, last: key.activity.last_event_at ?? undefined }));
    entries.sort(
      (a, b) => Number(needsAttention(b)) - Number(needsAttention(a)) || Number(b.events) - Number(a.events),
    );
    for (const entry of entries.filter(({ last }) => !last).slice(0, LOOKUPS_MAX)) {
      /** @type {EventList} */
      const { events, next_page_token: next } = await api.json(
        '/v1/events',
        { tenant: entry.tenant, producer: entry.id, page_size: 1 },
        signal,
      );
      entry.last = events[0]?.time ?? (next ? undefined : null);
    }
    const hours =
      Math.max(range.until - Math.max(range.since, msOf(list.as_of.complete_since ?? 0)), 1000) / HOUR_MS;
    const tableOf = (/** @type {Entry[]} */ rows, /** @type {string[]} */ columns) =>
      table(
        columns,
        rows.map((entry) => cells(entry, range, hours).slice(0, columns.length)),
      );
    const [detectors, people] = [entries.filter((one) => !isPerson(one)), entries.filter(isPerson)];
    const sources = detectors.flatMap(sourceRows);
    view.show(
      lead(
        conclusion(detectors, range),
        h(
          'p',
          {},
          `The page counts the events and verdicts ${range.label}. Conduct is the share of a key's rules of the last week that were not refuted. Fewer than 10 refuted rules do not count.`,
        ),
        partialNote(list),
        list.next_page_token &&
          note(
            toned('warning', `The list has only ${plural(entries.length, 'key')}.`),
            ' ',
            h('code', {}, 'cybermesh gateway list --all'),
            ' lists all.',
          ),
        !list.verdicts_complete &&
          note(toned('warning', 'Only the newest 200 verdicts are counted. Choose a shorter range.')),
        reportedList([h('code', {}, 'cybermesh gateway list'), ' proves keys, sources, conduct and quotas.']),
      ),
      rangeLinks(route, range),
      detectors.length > 0 && card('Detectors', tableOf(detectors, COLUMNS)),
      sources.length > 0 && card('Sources', table(SOURCE_COLUMNS, sources)),
      people.length > 0 &&
        card(
          'Keys of analysts and operators',
          tableOf(people, COLUMNS.slice(0, COLUMNS.indexOf('Per hour'))),
        ),
    );
  });
}
