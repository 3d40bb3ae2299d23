// The page Now: the things that need a person, and then the attacks. The page never downloads all rules.

import { ApiError } from './api.js';
import {
  failureSentence,
  gaps,
  loaded,
  partialNote,
  reportedList,
  switchNotice,
  valueOf,
  whenLoaded,
} from './badges.js';
import { barChart } from './charts.js';
import { troubles as clusterTroubles } from './cluster.js';
import { h, isolated, printable, svg } from './dom.js';
import { troubles as fleetTroubles } from './fleet.js';
import { HOUR_MS, number, plural } from './format.js';
import { card, empty, lead, note, pageHead, panel, toned } from './parts.js';
import { rangeLinks, timeRange } from './range.js';
import { href } from './routes.js';
import { inForce, pendingCard, pendingSource, waiting } from './rules.js';

/** @import { Content } from './dom.js' */
/** @import { Range } from './range.js' */
/** @import { Pending } from './rules.js' */
/** @import { Counts, RuleList, Subject } from 'answers' */
/** @import { Query, Trouble } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {Counts & {range: Range, subjects?: (Subject | null)[]}} Counted */

/** The more an answer costs the node, the less often the page asks for it. */
const CLUSTER_MS = 3000;
const FLEET_MS = 15_000;
const COUNTS_MS = 30_000;
/** Six rows of each ranking fit on the first screen. */
const RANKS_MAX = 6;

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

/** @param {string} key `kind value` */
function subjectOf(key) {
  const [kind = '', ...rest] = key.split(' ');
  return { kind, subject: rest.join(' ') };
}

/** Adds the node's word on whether each subject is blocked. @param {View} view @param {Counted} counted */
async function withSubjects({ api, signal }, counted) {
  const lookups = counted.groups.slice(0, RANKS_MAX).map(({ key }) => {
    const { kind, subject } = subjectOf(key);
    return api.json(`/v1/subjects/${encodeURIComponent(subject)}`, { kind }, signal).catch(() => null);
  });
  return { ...counted, subjects: await Promise.all(lookups) };
}

/** @param {string} key @param {Subject | null} answer */
function blockedLink(key, answer) {
  const { kind, subject } = subjectOf(key);
  let state = answer?.pending_rules.length ? 'pending' : 'not blocked';
  if (answer?.rule) state = answer.blocked ? 'blocked' : 'allowed';
  const look = `chip ${answer?.blocked ? 'failed' : 'neutral'}`;
  return h('a', { class: look, href: href(['subject', kind, subject]) }, answer ? state : 'unknown');
}

/** @param {string} title @param {Counted | ApiError | undefined} top @param {(key: string) => string} link @param {string} advice */
function ranking(title, top, link, advice) {
  const rows = (/** @type {Counted} */ { groups, subjects }) =>
    groups.map(({ key, events }, index) =>
      h(
        'li',
        { 'data-key': key },
        h(
          'a',
          { class: 'name', href: link(key), title: printable(key) },
          isolated(subjects ? subjectOf(key).subject : key),
        ),
        subjects && blockedLink(key, subjects[index]),
        h('b', {}, number(events)),
        svg(
          'svg',
          { 'aria-hidden': 'true' },
          svg('rect', { width: `${(100 * events) / groups[0].events}%`, height: '100%' }),
        ),
      ),
    );
  return card(
    title,
    whenLoaded(top, (counted) => [
      counted.groups.length > 0
        ? h('ol', { class: 'ranking' }, rows(counted))
        : empty('None in this time.', advice),
      partialNote(counted),
    ]),
  );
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
  const top = { findings: true, limit: RANKS_MAX };
  const [events, attacks, attackers, targets, blocks] = [
    () => count('time', { findings: true }),
    () => count('titles', top),
    // Users and hosts are often victims. The kind `ip` includes the /64 of an IPv6 attacker.
    async () => withSubjects(view, await count('subjects', { ...top, kind: 'ip' })),
    () => count('targets', top),
    () => count('blocks', {}),
  ].map(search);

  return (/** @type {Content} */ total) => {
    const range = loaded(events.value)?.range ?? asked;
    const filtered = (/** @type {Record<string, string>} */ filter) =>
      href(['events'], {
        ...filter,
        findings: 'true',
        since: range.name,
        until: view.route.query.get('until'),
      });
    return h(
      'div',
      { class: 'stack', 'data-key': 'activity' },
      pageHead(h('h2', {}, `Attacks ${range.label}`), total, reportedList(), rangeLinks(view.route, range)),
      h(
        'div',
        { class: 'columns even' },
        chartCard('Events', events.value, { findings: 'true' }, [
          'Choose a longer time, or ',
          h('a', { href: '#/fleet' }, 'check your sensors'),
          '.',
        ]),
        chartCard('New blocks', blocks.value, {}, [
          h('a', { href: '#/policies' }, 'Policies'),
          ' decide which events lead to a block.',
        ]),
      ),
      h(
        'div',
        { class: 'rankings' },
        ranking(
          'Top attacks',
          attacks.value,
          (title) => filtered({ title }),
          'The title of an event names the attack.',
        ),
        ranking(
          'Top attackers',
          attackers.value,
          (key) => filtered({ subject: subjectOf(key).subject }),
          'Reported addresses appear here.',
        ),
        ranking(
          'Top targets',
          targets.value,
          (target) => filtered({ target }),
          'The label “target” names the victim.',
        ),
      ),
    );
  };
}

/** A check that cannot be read is itself a trouble. @param {string} page @param {Trouble[] | ApiError | undefined} found @returns {Trouble[]} */
function troublesOf(page, found = []) {
  if (!(found instanceof ApiError)) return found;
  return [
    {
      tone: 'warning',
      text: `The state of the ${page} is unknown (${found.code}).`,
      href: href([page]),
      isDoubt: true,
    },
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
        isDoubt: true,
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
  const fleet = view.source(() => fleetTroubles(view), FLEET_MS);
  const search = searches(view);
  const drawActivity = activity(view, range, search);
  /** @type {{value: RuleList | ApiError | undefined}} */
  const rules = search(() => view.api.json('/v1/rules', { newest: true, page_size: 1 }, view.signal));

  return view.render(() => {
    const hidden = hiddenRules(pending.value, rules.value);
    const troubles = [
      ...troublesOf('cluster', cluster.value),
      ...troublesOf('fleet', fleet.value),
      ...hidden,
    ];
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
        conclusion(count, pending.value, [cluster.value, fleet.value, rules.value, hidden]),
        count === 0 && list && note('No kill switch stands, as the node reports.'),
      ),
      rows.length > 0 && card(null, h('ul', { class: 'needs' }, rows)),
      list && switchNotice(list.kill_switches, ', as the node reports'),
      pendingCard(pending.value),
      drawActivity(list && h('a', { href: '#/rules' }, inForce(Number(list.total)))),
    ];
  });
}
