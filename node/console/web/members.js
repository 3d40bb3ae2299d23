// Reads the gateways' sources, the detectors and the agents, and describes each one as a row of the fleet.
//
// States are proven. The events and verdicts of a detector are reported by the node, and not verified.

import { withoutCommands } from './api.js';
import { acknowledged, failures, liveness, outputs } from './coverage.js';
import { clipped, h } from './dom.js';
import { clock, duration, msOf, number, percent, plural, sentence } from './format.js';
import { ago, folded, note, nowrap } from './parts.js';
import { href } from './routes.js';

/** @import { Activity, AgentList, Detector, DetectorList, EventList } from 'answers' */
/** @import { Early } from './chain.js' */
/** @import { Content } from './dom.js' */
/** @import { Tone } from './parts.js' */
/** @import { Range } from './range.js' */
/** @import { Result } from './types.js' */
/** @import { View } from './view.js' */
/**
 * @typedef {object} Member
 * @property {string} name
 * @property {string} state A key of `STATES`.
 * @property {string} [problem] Sentences with the cause of the state, and the fix.
 * @property {string[]} words Further texts that the filter searches.
 * @property {() => Content[]} cells The cells after the name and the state.
 */
/** @typedef {DetectorList & {earlier: Map<string, string | null>}} Activities `earlier` has the last events of silent keys. */

/** The page looks up the last event of at most 16 silent keys, because each one costs a search. */
const LOOKUPS_MAX = 16;
/** A node answers with at most 1,000 keys. */
const KEYS_MAX = 1000;
/** The states, worst first. Only a signed report shows that a member lives, so events alone are never green. @type {Record<string, Tone>} */
export const STATES = {
  unreachable: 'failed',
  failing: 'failed',
  'in quarantine': 'failed',
  stale: 'warning',
  'never reported': 'warning',
  degraded: 'warning',
  behind: 'warning',
  paused: 'warning',
  doubted: 'warning',
  silent: 'neutral',
  healthy: 'ok',
  active: 'neutral',
  registered: 'neutral',
  operator: 'neutral',
};

/** Only Fleet shows this filter, so no link can narrow the page Now. @param {View['route']} route */
function chosenTenant({ page, query }) {
  return page === 'fleet' ? query.get('tenant') : null;
}

/** Returns the keys with their sources. The range is empty, so the node counts no events. @param {View} view @param {Early} [early] @returns {Promise<Result<DetectorList>>} */
export async function readDetectors({ chain, route, signal }, early) {
  const query = {
    tenant: chosenTenant(route),
    until: new Date(2).toJSON(),
    page_size: KEYS_MAX,
  };
  return (await chain()).prove('ListDetectors', '/v1/detectors', { query, early }, signal);
}

/** @param {View} view @param {Early} [early] */
export async function readAgents({ chain, route, signal }, early) {
  return (await chain()).agents(signal, { tenant: chosenTenant(route) }, early);
}

/** @param {View} view @param {Range} range @param {(counted: Activities) => void} early @returns {Promise<Activities>} */
export async function readActivities({ api, route: { query }, signal }, { since, until }, early) {
  const filter = {
    since,
    until: query.get('until') && until,
    tenant: query.get('tenant'),
    page_size: KEYS_MAX,
  };
  /** @type {Activities} */
  const list = { ...(await api.json('/v1/detectors', filter, signal)), earlier: new Map() };
  early(list);

  const silent = list.detectors.filter(({ ended, activity }) => !ended && !activity.last_event_at);
  for (const { id, tenant } of silent.slice(0, LOOKUPS_MAX)) {
    /** @type {EventList} */
    const { events, next_page_token } = await api.json(
      '/v1/events',
      { tenant, producer: id, page_size: 1 },
      signal,
    );
    if (events.length > 0 || !next_page_token) list.earlier.set(id, events[0]?.time ?? null);
  }
  return list;
}

/** @param {DetectorList} list @returns {Member[]} */
export function sources({ detectors }) {
  return detectors.flatMap(({ name: owner, tenant, sources }) =>
    sources.map((source) => ({
      name: source.name,
      state: source.state,
      problem: problemOf(source),
      words: [owner, tenant],
      cells: () => [
        ago(source.reported_at),
        counted(source.read, source.last_read_at),
        counted(source.events, source.last_event_at),
        number(source.filtered),
        counted(source.refused, source.last_refused_at),
        number(source.dropped),
        source.unread_age_ms > 0 ? nowrap(duration(source.unread_age_ms)) : 'none',
        clipped(`${owner} (${tenant})`),
      ],
    })),
  );
}

/** @param {number} count @param {string | null} [last] @returns {Content} */
function counted(count, last) {
  return [number(count), last && note(nowrap(ago(last)))];
}

/** A hostile host chooses the detail, so that is only quoted. @param {Detector['sources'][number]} source */
function problemOf({ problem, state }) {
  if (!problem || (state !== 'failing' && state !== 'degraded')) return undefined;
  const detail = withoutCommands(problem.detail).replaceAll('"', "'");
  return `It ${problem.cause}, and says: “${detail}” ${sentence(problem.remedy)}`;
}

/** @param {Detector} detector @param {Activity} [activity] */
function detectorState({ quarantined, doubted, sources, privileged }, activity) {
  if (quarantined) return 'in quarantine';
  if (doubted) return 'doubted';
  const worst = Object.keys(STATES).find((state) => sources.some((source) => source.state === state));
  if (worst) return worst;
  if (privileged) return 'operator';
  if (typeof activity?.events !== 'number') return 'registered';
  return activity.events === 0 ? 'silent' : 'active';
}

/** @param {Activity} activity */
function verdicts({ confirmed, refuted, false_positives }) {
  const counts = [
    confirmed > 0 && `${number(confirmed)} confirmed`,
    refuted > 0 && `${number(refuted)} refuted`,
    false_positives > 0 && plural(false_positives, 'false positive'),
  ];
  return counts.filter(Boolean).join(', ');
}

/** @param {DetectorList} list @param {Activities} [activities] @param {Record<string, string | null>} [range] The parameters of links. @returns {Member[]} */
export function detectors(list, activities, range) {
  const byKey = new Map(activities?.detectors.map(({ id, activity }) => [id, activity]));
  const current = list.detectors.filter(({ ended, sources }) => !ended || sources.length > 0);
  return current.map((detector) => {
    const { id, name, tenant, conduct_bp, quota } = detector;
    const activity = byKey.get(id);
    const last = activity?.last_event_at ?? activities?.earlier.get(id);
    const cells = () => [
      last ? ago(last) : h('span', { class: 'muted' }, last === null ? 'never, or pruned' : 'unknown'),
      activity?.events
        ? h('a', { href: href(['events'], { ...range, producer: id }) }, number(activity.events))
        : number(activity?.events),
      activity && verdicts(activity),
      nowrap(percent(conduct_bp)),
      quota && [
        percent(100 * quota.percent),
        note(`of ${number(quota.limit)} ${quota.unit} in ${duration(quota.period_ms)}`),
      ],
      clipped(tenant),
    ];
    return { name, state: detectorState(detector, activity), words: [tenant], cells };
  });
}

/** @param {AgentList} list @returns {Member[]} */
export function agents(list) {
  return list.agents.map((agent) => {
    const { path, last } = agent;
    const attributes = Object.entries(agent.attributes).map(([name, value]) => `${name}=${value}`);
    const isPaused = msOf(last?.paused_until) > msOf(list.as_of.time);
    let state = liveness(agent);
    if (state === 'healthy' && isPaused) state = 'paused';
    if (state === 'healthy' && last?.failed) state = 'failing';

    const cells = () => [
      acknowledged(agent),
      last && nowrap(`height ${number(last.height)}`),
      [
        outputs(agent),
        isPaused && note(`Paused until ${clock(last?.paused_until)}`),
        last && last.failed > 0 && folded(plural(last.failed, 'failure'), failures(last)),
      ],
      typeof last?.dropped_packets === 'number' && number(last.dropped_packets),
      attributes.map((pair) => h('div', { class: 'mono' }, clipped(pair))),
    ];
    return { name: path, state, words: [...attributes, ...(last?.outputs ?? [])], cells };
  });
}
