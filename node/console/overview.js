// The overview: what is blocked, who attacks, and who reports it. The health of the cluster takes one line unless something is wrong.

import { ApiError } from './api.js';
import {
  completeness,
  failureSentence,
  partialNote,
  proven,
  reportedList,
  rulesTable,
  switchNotice,
} from './badges.js';
import { barChart } from './charts.js';
import { clipped, h, isolated } from './dom.js';
import { HOUR_MS, clock, number, plural, relative, short } from './format.js';
import { REFRESH_MS, healthSummary, readCluster } from './health.js';
import { pendingCard } from './history.js';
import { card, failedProof, figure, lead, note, nowrap, refusalBox, table, toned } from './parts.js';
import { lookedUp } from './proof.js';
import { rangeLinks, timeRange } from './range.js';
import { eventLink, href, subjectLink } from './routes.js';
import { refusalAsValue } from './view.js';

/** @import { Content } from './dom.js' */
/** @import { Range } from './range.js' */
/** @import { AgentList, Counts, RuleChangeList, RuleList } from 'answers' */
/** @import { Result } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {Awaited<ReturnType<typeof readSecurity>>} Security */

/** The counts and the proven lists cost the node more than its health does, so the page reads them every 30 s. */
const SLOW_REFRESH_MS = 30_000;
/** Each list has five rows. Other pages have more. */
const ROWS_MAX = 5;

/** Reads everything but the health. A refusal leaves the other parts. @param {View} view @param {Range} asked */
async function readSecurity({ api, chain, route, signal }, asked) {
  const ask = (/** @type {string} */ path, /** @type {Range} */ { since, until }, more = {}) =>
    api
      .json(path, { since, until: route.query.has('until') ? until : null, ...more }, signal)
      .catch(refusalAsValue);
  const overTime = (/** @type {string} */ path, /** @type {Range} */ range) =>
    ask(path, range, { step_ms: range.step_ms });
  const lists = Promise.all([
    chain()
      .then((one) => one.rules(signal))
      .catch(refusalAsValue),
    chain()
      .then((one) => one.agents(signal))
      .catch(refusalAsValue),
  ]);
  // The node serves one search of a tenant at a time.
  const counts = async () => {
    let range = asked;
    /** @type {Counts | ApiError} */
    let events = await overTime('/v1/top/time', range);
    // The events of a new chain would fill only one bar of a day.
    if (
      route.query.size === 0 &&
      !(events instanceof ApiError) &&
      Number(events.groups[0]?.key) > range.until - HOUR_MS
    ) {
      range = timeRange(route.query, '1h') ?? range;
      events = await overTime('/v1/top/time', range);
    }
    /** @type {[Counts | ApiError, Counts | ApiError, Counts | ApiError, RuleChangeList | ApiError]} */
    const [blocks, subjects, producers, history] = [
      await overTime('/v1/top/blocks', range),
      // Requests and verdicts of operators have no severity, and name no attacker. Users and hosts are often victims.
      await ask('/v1/top/subjects', range, { kind: 'ip', severity: 1, limit: ROWS_MAX }),
      await ask('/v1/top/producers', range, { severity: 1, limit: ROWS_MAX }),
      await ask('/v1/rules/history', range),
    ];
    return { range, events, blocks, subjects, producers, history };
  };
  const [[rules, fleet], counted] = await Promise.all([lists, counts()]);
  return { at: Date.now(), rules, fleet, ...counted };
}

/** @template T @param {Result<T> | ApiError | null} result */
function valueOf(result) {
  return !result || result instanceof ApiError || result.proof === 'failed' ? null : result.value;
}

/** @param {AgentList} fleet */
function silent({ agents }) {
  return agents.filter(({ reachability }) => reachability !== 'healthy');
}

/** @param {Result<RuleList> | ApiError} rules @returns {Content} */
function conclusion(rules) {
  if (rules instanceof ApiError) return 'The rules in force are unknown.';
  if (rules.proof === 'failed') return failureSentence(rules.failure);
  return `${rules.value.total === 0 ? 'No rule is' : plural(Number(rules.value.total), 'rule is', 'rules are')} in force.`;
}

/** @param {Security} security */
function figures({ range, rules, fleet, events, blocks }) {
  const count = (/** @type {Counts | ApiError} */ top) => number(top instanceof ApiError ? null : top.events);
  const agents = valueOf(fleet);
  return card(
    null,
    h(
      'dl',
      { class: 'figures' },
      figure('Rules in force', h('a', { href: '#/rules' }, number(valueOf(rules)?.total)), 'now'),
      figure('New blocks', count(blocks), range.label),
      figure('Events', h('a', { href: href(['search'], { since: range.name }) }, count(events)), range.label),
      figure(
        'Silent agents',
        h('a', { href: '#/agents' }, number(agents && silent(agents).length)),
        agents && `of ${plural(agents.agents.length, 'agent')}`,
      ),
    ),
  );
}

/** @param {string} title @param {Counts | ApiError} top @param {(groups: Counts['groups']) => Content} draw */
function countCard(title, top, draw) {
  if (top instanceof ApiError) return card(title, refusalBox(top));
  return card(
    title,
    top.groups.length > 0 ? draw(top.groups) : h('p', { class: 'muted' }, 'This range has none.'),
    partialNote(top),
  );
}

/** @param {Security} security */
function countCards({ range, events, blocks, subjects, producers }) {
  const chart = (/** @type {string} */ title, /** @type {Counts | ApiError} */ top) =>
    countCard(title, top, (groups) =>
      barChart(
        `${title} ${range.label}`,
        range,
        groups.map(({ key, events: count }) => [Number(key), count]),
      ),
    );
  return h(
    'div',
    { class: 'columns even' },
    chart('New blocks', blocks),
    chart('Events', events),
    countCard('Top attackers', subjects, (groups) =>
      table(
        ['Subject', 'Events', 'Newest finding'],
        groups.map(({ key, events: count, newest }) => [
          subjectLink(key.split(' ', 1)[0] ?? '', key.slice(key.indexOf(' ') + 1), null, clipped),
          number(count),
          newest?.id &&
            newest.event &&
            eventLink(newest.id, clipped(newest.event.title || newest.event.type)),
        ]),
      ),
    ),
    countCard('Top detectors', producers, (groups) =>
      table(
        ['Detector', 'Events', 'Last event'],
        groups.map(({ key, events: count, newest }) => [
          h(
            'a',
            { href: href(['search'], { since: range.name, producer: key }) },
            lookedUp(newest?.producer_name || short(key, 8)),
          ),
          number(count),
          newest && nowrap(relative(newest.time)),
        ]),
      ),
    ),
  );
}

/** @param {Result<AgentList> | ApiError | null} result */
function silentCard(result) {
  if (!result || result instanceof ApiError) return null;
  if (result.proof === 'failed') return card('Silent agents', failedProof(result.failure));
  const rows = silent(result.value)
    .slice(0, ROWS_MAX)
    .map(({ path, reachability, last }) => [
      h('a', { href: href(['agents'], { filter: path }) }, isolated(path)),
      toned('warning', reachability),
      last ? nowrap(clock(last.at)) : 'never',
    ]);
  return (
    rows.length > 0 && card('Silent agents', table(['Agent', 'State', 'Acknowledged'], rows), proven(result))
  );
}

/** @param {Result<RuleList> | ApiError} result @returns {Content} */
function newestRules(result) {
  if (result instanceof ApiError) return refusalBox(result);
  if (result.proof === 'failed') return failedProof(result.failure);
  const { rules } = result.value;
  return [
    rules.length === 0
      ? h('p', { class: 'muted' }, 'No rule is in force.')
      : rulesTable(rules.slice(0, ROWS_MAX)),
    proven(result),
    note(completeness(result), ' ', rules.length > 0 && h('a', { href: '#/rules' }, 'See all rules')),
  ];
}

/** @param {View} view */
export function overviewPage(view) {
  /** @type {Security | null} */
  let known = null;
  return view.run(async () => {
    const range = timeRange(view.route.query);
    if (!range)
      return view.update(
        lead('The time range is invalid.', h('p', {}, h('a', { href: '#/' }, 'Open the overview'))),
      );
    const [cluster, security] = await Promise.all([
      readCluster(view),
      known && Date.now() - known.at < SLOW_REFRESH_MS ? known : readSecurity(view, range),
    ]);
    known = security;
    const { line, trouble } = healthSummary(cluster);
    const { rules, history } = security;
    // A node that sends a false proof is not healthy, whatever its checks say.
    const hasFailedProof = [rules, security.fleet].some(
      (one) => one && !(one instanceof ApiError) && one.proof === 'failed',
    );
    const switches = valueOf(rules)?.kill_switches;
    view.update(
      trouble ?? lead(conclusion(rules), !hasFailedProof && line),
      switches && switchNotice(switches),
      figures(security),
      h('div', { class: 'actions spread' }, rangeLinks(view.route, security.range), reportedList(null)),
      countCards(security),
      silentCard(security.fleet),
      card('Newest rules', newestRules(rules)),
      !(history instanceof ApiError) && pendingCard(history.changes),
    );
  }, REFRESH_MS);
}
