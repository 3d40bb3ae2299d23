// The page Now: the things that need a person, and then the attacks. The page never downloads all rules.

import { ApiError } from './api.js';
import {
  failureSentence,
  gaps,
  loaded,
  partialNote,
  proven,
  reportedPart,
  switchNotice,
  valueOf,
  whenLoaded,
} from './badges.js';
import { barChart } from './charts.js';
import { troubles as clusterTroubles } from './cluster.js';
import { h } from './dom.js';
import { readFleet, troubles as fleetTroubles } from './fleet.js';
import { HOUR_MS, number, plural } from './format.js';
import { card, empty, lead, note, pageHead, panel, toned } from './parts.js';
import { rangeLinks, timeRange } from './range.js';
import { rankings } from './rankings.js';
import { href } from './routes.js';
import { activeCount, pendingCard, pendingSource, waiting } from './rules.js';

/** @import { Content } from './dom.js' */
/** @import { Range } from './range.js' */
/** @import { Pending } from './rules.js' */
/** @import { AgentList, Counts, RuleList } from 'answers' */
/** @import { Query, Result, Trouble } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {Counts & {range: Range}} Counted */

/** The more an answer costs the node, the less often the page asks for it. */
const CLUSTER_MS = 3000;
const FLEET_MS = 15_000;
const COUNTS_MS = 30_000;

/** Returns a function that adds a source. A node serves one search of a client at a time, so these sources take turns. @param {View} view */
function searches(view) {
  /** @type {Promise<unknown>} */
  let turn = Promise.resolve();
  /** @template T @param {() => Promise<T>} load */
  function search(load) {
    return view.source(() => {
      const answer = turn.then(load);
      turn = answer.catch(() => null);
      return answer;
    }, COUNTS_MS);
  }
  return search;
}

/** Returns a function that counts. @param {View} view @param {Range} asked */
function counter({ api, route, signal }, asked) {
  let range = asked;

  /** @param {string} group @param {Query} query @returns {Promise<Counted>} */
  async function ask(group, query) {
    const until = route.query.has('until') ? range.until : null;
    const step_ms = query.limit ? null : range.step_ms;
    return {
      ...(await api.json(`/v1/top/${group}`, { ...query, since: range.since, until, step_ms }, signal)),
      range,
    };
  }

  /** The findings of a new chain would fill only one bar of a day, so they get an hour. @param {Query} query */
  async function overTime(query) {
    range = timeRange(route.query) ?? asked;
    const counted = await ask('time', query);
    const isNew = route.query.size === 0 && Number(counted.groups[0]?.key) > range.until - HOUR_MS;
    if (!isNew) return counted;
    range = timeRange(route.query, '1h') ?? range;
    return ask('time', query);
  }

  return (/** @type {string} */ group, /** @type {Query} */ query) =>
    group === 'time' ? overTime(query) : ask(group, query);
}

/** @param {string} title @param {Counted | ApiError | undefined} top @param {Record<string, string>} filter @param {Content} advice */
function chartCard(title, top, filter, advice) {
  const total = loaded(top)?.events;
  return panel(
    title,
    total !== undefined && h('strong', { class: 'total' }, number(total)),
    whenLoaded(top, (counted) => [
      counted.groups.length === 0
        ? empty('None in this time.', advice)
        : barChart(
            `${title} ${counted.range.label}`,
            counted.range,
            counted.groups.map(({ key, events }) => [Number(key), events]),
            (since, until) =>
              href(['events'], {
                since: new Date(since).toJSON(),
                until: new Date(until).toJSON(),
                ...filter,
              }),
          ),
      partialNote(counted),
    ]),
  );
}

/** Starts the counts, and returns the function that draws them. @param {View} view @param {Range} asked @param {ReturnType<typeof searches>} search */
function activity(view, asked, search) {
  const count = counter(view, asked);
  const events = search(() => count('time', { findings: true }));
  const drawRankings = rankings(view, count, search);
  const blocks = search(() => count('blocks', {}));

  return (/** @type {Content} */ total, /** @type {Result<AgentList> | ApiError | undefined} */ agents) => {
    const range = loaded(events.value)?.range ?? asked;
    const filtered = (/** @type {Record<string, string | null>} */ filter) =>
      href(['events'], {
        ...filter,
        findings: 'true',
        since: range.name,
        until: view.route.query.get('until'),
      });
    return h(
      'div',
      { class: 'stack', 'data-key': 'activity' },
      pageHead(h('h2', {}, `Attacks ${range.label}`), total, reportedPart(), rangeLinks(view.route, range)),
      h(
        'div',
        { class: 'columns even' },
        chartCard('Events', events.value, { findings: 'true' }, [
          'Choose a longer time, or ',
          h('a', { href: '#/fleet' }, 'check your detectors'),
          '.',
        ]),
        chartCard('New blocks', blocks.value, {}, [
          h('a', { href: '#/policies' }, 'Policies'),
          ' decide which events lead to a block.',
        ]),
      ),
      drawRankings(filtered, agents),
    );
  };
}

/** A check that cannot be read is itself a trouble. @param {string} page @param {Trouble[] | ApiError | undefined} found @returns {Trouble[]} */
function troublesOf(page, found = []) {
  if (!(found instanceof ApiError)) return found;
  return [
    { tone: 'warning', text: `The state of the ${page} is unknown (${found.code}).`, href: href([page]) },
  ];
}

/** A node can hide a pending rule or a kill switch by refusing it. @param {Pending} pending @param {unknown} rules @returns {Trouble[]} */
function hiddenRules(pending, rules) {
  const list = valueOf(pending);
  const found = list ? gaps('pending rules', list.as_of, '#/rules/pending') : [];
  for (const [what, answer] of [
    ['pending rules', pending],
    ['kill switches', rules],
  ])
    if (answer instanceof ApiError && answer.status === 403)
      found.push({
        tone: 'neutral',
        text: `The node refuses to show you the ${what}.`,
        href: '#/rules',
      });
  return found;
}

/** The page is calm only after all checks have answered. @param {number} count @param {Pending} pending @param {unknown[]} others */
function conclusion(count, pending, others) {
  const result = loaded(pending);
  if (result?.proof === 'failed') return failureSentence(result.failure);
  if (count > 0) return `${plural(count, 'thing needs', 'things need')} you.`;

  const answers = [pending, ...others];
  if (answers.includes(undefined) || (result?.proof === 'unchecked' && result.reason === 'pending'))
    return 'Checking…';
  if (answers.some((answer) => answer instanceof ApiError && answer.status !== 403))
    return 'The node has left a check unanswered.';
  // Only neutral troubles are left, and each names something that the client may not read.
  if (others.some((found) => Array.isArray(found) && found.length > 0))
    return 'Nothing that you can see needs you.';
  return [result?.proof === 'verified' && toned('ok'), 'Nothing needs you.'];
}

/** @param {View} view */
export async function nowPage(view) {
  const range = timeRange(view.route.query);
  if (!range)
    return view.show(
      lead('The time range is invalid.', h('p', {}, h('a', { href: '#/' }, 'Show the last day'))),
    );

  const pending = pendingSource(view);
  const cluster = view.source(() => clusterTroubles(view), CLUSTER_MS);
  const members = view.source(() => readFleet(view), FLEET_MS);
  const search = searches(view);
  const drawActivity = activity(view, range, search);
  /** @type {{value: RuleList | ApiError | undefined}} */
  const rules = search(() => view.api.json('/v1/rules', { newest: true, page_size: 1 }, view.signal));

  return view.render(() => {
    const read = members.value;
    const fleet = !read || read instanceof ApiError ? read : fleetTroubles(read);
    const hidden = hiddenRules(pending.value, rules.value);
    const troubles = [...troublesOf('cluster', cluster.value), ...troublesOf('fleet', fleet), ...hidden];
    const list = loaded(rules.value);
    const count =
      troubles.filter(({ tone }) => tone !== 'neutral').length +
      waiting(pending.value).length +
      (list?.kill_switches.length ?? 0);
    const rows = troubles.map(({ tone, text, href, isDoubt }) =>
      h('li', { 'data-doubt': isDoubt ? '' : null }, toned(tone), h('a', { href }, h('span', {}, text))),
    );
    return [
      lead(
        conclusion(count, pending.value, [cluster.value, fleet, rules.value, hidden]),
        count === 0 && list && note('No kill switch stands, as the node reports.'),
      ),
      rows.length > 0 && card(null, h('ul', { class: 'needs' }, rows)),
      list && switchNotice(list.kill_switches, ', as the node reports'),
      pendingCard(pending.value, { badge: proven }),
      drawActivity(list && h('a', { href: '#/rules' }, activeCount(Number(list.total))), loaded(read)?.hosts),
    ];
  });
}
