// The health of the cluster: its page with all checks, and its summary for the overview.

import { ApiError } from './api.js';
import { failureSentence, isOverdue, proven } from './badges.js';
import { barChart, ring } from './charts.js';
import { suggestedCommand } from './commands.js';
import { h, isolated } from './dom.js';
import { MINUTE_MS, clock, duration, number, plural } from './format.js';
import {
  card,
  command,
  failedProof,
  figure,
  lead,
  note,
  nowrap,
  prose,
  refusalBox,
  table,
  toned,
} from './parts.js';
import { blockLink } from './routes.js';
import { absence, whyUnknown } from './validators.js';
import { refusalAsValue, refusalSentence } from './view.js';

/** @import { Point } from './charts.js' */
/** @import { Content } from './dom.js' */
/** @import { Tone } from './parts.js' */
/** @import { Check, Health, History, Result, Validator, Validators } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {{validators: Result<Validators> | ApiError, health: Health | ApiError}} Cluster */

/** Each request adds a line to the node's audit log, so a page asks about the health only every 2 s. */
export const REFRESH_MS = 2000;
/** The cluster counts as stalled if an item has waited for 30 s and no event is decided. */
const STALL_MS = 30_000;

/**
 * Returns the tone, the conclusion and its reason.
 * @param {Validators} set @param {number | null} decidedAt @param {Health | null} health @returns {[Tone, string, string]}
 */
function conclusion(set, decidedAt, health) {
  const { validators, quorum, present } = set;
  const total = validators.length;
  // Heartbeats show that validators run, but only a decision shows that they vote.
  const cause = `Its newest decision is from ${clock(decidedAt)}. The chain has stopped, the node is behind, or a clock is wrong.`;
  /** @type {[Tone, string, string] | null} */
  const overdue =
    decidedAt !== null && isOverdue(decidedAt)
      ? ['warning', 'The node shows no recent decision.', cause]
      : null;
  if (present === null) {
    if (set.newest_age_ms !== null)
      return ['warning', 'The state of the cluster is unknown.', whyUnknown(set)];
    return overdue ?? ['neutral', 'The chain is deciding.', whyUnknown(set)];
  }
  const count = `${absence(set)}${present} of ${plural(total, 'validator')} ${present === 1 ? 'is' : 'are'} online, and the quorum is ${quorum}.`;
  if (present < quorum)
    return ['failed', 'No quorum: nothing is being decided.', `${count} New events wait.`];
  if ((health?.current.oldest_waiting_ms ?? 0) > STALL_MS && !health?.current.events_per_s) {
    return ['failed', 'Events are waiting, but none is being decided.', count];
  }
  if (overdue) return overdue;
  if (present === quorum) return ['warning', 'Working, but one more failure stops decisions.', count];
  const reserve = `${count} The cluster tolerates ${present - quorum === 1 ? 'one failure' : `${present - quorum} failures`}.`;
  if (present < total)
    return [
      'warning',
      `Working, but ${plural(total - present, 'validator is', 'validators are')} missing.`,
      reserve,
    ];
  const failed = health?.checks.filter((one) => one.state === 'failed').length;
  if (failed)
    return ['warning', `Working, but ${plural(failed, 'check has', 'checks have')} failed.`, reserve];
  return ['ok', 'The cluster is healthy. Events are being decided.', reserve];
}

/** @param {number | null} height @param {Health['current'] | undefined} now */
function figures(height, now) {
  const idle = now?.finality_p50_ms === null && now.events_per_s === 0;
  return h(
    'dl',
    { class: 'figures' },
    figure('Height', height ? blockLink(height) : number(height), 'certified'),
    figure(
      'Finality, p50',
      duration(now?.finality_p50_ms),
      idle ? 'no event in the last minute' : `p99 ${duration(now?.finality_p99_ms)}`,
    ),
    figure('Events', number(now?.events_per_s), 'per second'),
    figure(
      'Waiting',
      number(now?.waiting),
      now?.waiting ? `oldest ${duration(now.oldest_waiting_ms)}` : 'items',
    ),
  );
}

/** @param {Result<Validators> | ApiError} result @param {Health | null} health */
function hero(result, health) {
  const frame = (/** @type {Content[]} */ ...content) => h('section', { class: 'card hero' }, ...content);
  if (result instanceof ApiError) {
    return frame(
      lead(toned('failed', refusalSentence(result)), refusalBox(result), figures(null, health?.current)),
    );
  }
  if (result.proof === 'failed') {
    return frame(
      lead(failureSentence(result.failure), failedProof(result.failure), figures(null, health?.current)),
    );
  }
  const [tone, text, reason] = conclusion(result.value, result.time_ms, health);
  const source =
    result.proof === 'verified' &&
    result.value.present !== null &&
    note(
      'This browser checked the signed heartbeats and the height. The other numbers are reported by the node, without proof.',
    );
  const summary = lead(
    toned(tone, text),
    h('p', {}, reason),
    figures(result.height, health?.current),
    source,
    proven(result),
  );
  summary.firstElementChild?.setAttribute('aria-live', 'polite');
  return frame(ring(result.value.validators, result.value.quorum), summary);
}

/** @param {Validator} validator */
function missingAlert({ name, heartbeat, failure, link }) {
  let seen = `The node has no recent heartbeat of ${name}.${heartbeat ? ` The last one is from ${clock(heartbeat.time_ms)}.` : ''}`;
  if (failure) seen = `Its heartbeat fails with ${failure.code}. ${failure.meaning}`;
  return h(
    'li',
    { 'data-key': `validator ${name}` },
    h('h3', {}, toned('failed', `${name} is missing`)),
    h('p', { class: 'muted' }, seen, link?.error && [' The link reports: ', isolated(link.error)]),
    h('p', {}, 'Start the validator. If it runs, run this in its home:'),
    command('cybermesh node doctor'),
  );
}

/** @param {Check} check */
function checkAlert({ check, state, seen, remedy, command: next }) {
  return h(
    'li',
    { 'data-key': check },
    h('h3', {}, toned(state === 'failed' ? 'failed' : 'warning', check)),
    h('p', { class: 'muted' }, prose(seen)),
    remedy && h('p', {}, prose(remedy)),
    next && suggestedCommand(next),
  );
}

/** @param {Check[]} checks */
function worstFirst(checks) {
  const order = ['failed', 'warning', 'ok'];
  return checks.toSorted((a, b) => order.indexOf(a.state) - order.indexOf(b.state));
}

/** @param {Cluster} cluster @param {Check[]} open */
function attention({ validators: result }, open) {
  const validators = result instanceof ApiError || result.proof === 'failed' ? [] : result.value.validators;
  const missing = validators.filter((one) => one.present === false);
  // The alert about a missing validator includes the state of its link.
  const others = open.filter(({ check }) => !missing.some(({ name }) => check === `peer ${name}`));
  const alerts = [...missing.map(missingAlert), ...worstFirst(others).map(checkAlert)];
  return alerts.length > 0 && card('Needs attention', h('ul', { class: 'alerts' }, alerts));
}

/** @param {History} history */
function loadCard({ rows }) {
  const title = 'Events per second';
  /** @type {Point[]} */
  const bars = rows.flatMap(({ time_ms, events_per_s }) =>
    events_per_s === null ? [] : [[time_ms - MINUTE_MS, events_per_s]],
  );
  const [since] = bars[0] ?? [];
  if (since === undefined)
    return card(title, h('p', { class: 'muted' }, 'The node has not measured a full minute yet.'));
  const label = `${title} since ${clock(since, 'minutes')}`;
  return card(
    label,
    barChart(label, { since, until: since + 10 * MINUTE_MS, step_ms: MINUTE_MS }, bars),
    note('A restart of the node clears this history.'),
  );
}

/** @param {View} view @returns {Promise<Cluster>} */
export async function readCluster({ api, chain, signal }) {
  const [validators, health] = await Promise.all([
    chain()
      .then((one) => one.validators(signal))
      .catch(refusalAsValue),
    api.json('/v1/health', {}, signal).catch(refusalAsValue),
  ]);
  return { validators, health };
}

/**
 * Returns one `line` if the cluster works, or else the `trouble` with its next steps, which includes the page's heading.
 * @param {Cluster} cluster @returns {{line?: Content, trouble?: Content}}
 */
export function healthSummary(cluster) {
  const { validators } = cluster;
  const health = cluster.health instanceof ApiError ? null : cluster.health;
  const checks = health?.checks ?? [];
  if (!(validators instanceof ApiError) && validators.proof !== 'failed') {
    const [tone, text] = conclusion(validators.value, validators.time_ms, health);
    const { present, validators: all } = validators.value;
    const open = checks.filter((one) => one.state !== 'ok').length;
    const details = h(
      'a',
      { href: '#/health' },
      open > 0 ? `${plural(open, 'check has', 'checks have')} advice` : 'See all checks',
    );
    const line = h(
      'p',
      { 'data-key': 'health' },
      toned(tone, text),
      present !== null && [` ${present} of ${all.length} validators are online. `, details],
    );
    if (tone === 'ok' || tone === 'neutral') return { line };
  }
  return {
    trouble: [
      hero(validators, health),
      attention(
        cluster,
        checks.filter((one) => one.state === 'failed'),
      ),
    ],
  };
}

/** @param {View} view */
export function healthPage(view) {
  /** The history gets one row a minute. @type {(History & {at: number}) | null} */
  let history = null;
  return view.run(async () => {
    const cluster = await readCluster(view);
    const { validators, health } = cluster;
    if (health instanceof ApiError) throw health;
    const known =
      history && Date.now() - history.at < MINUTE_MS
        ? history
        : { ...(await view.api.json('/v1/history', {}, view.signal)), at: Date.now() };
    history = known;
    const rows = health.checks
      .filter((one) => one.state === 'ok')
      .map(({ check, seen }) => [nowrap(toned('ok', check)), prose(seen)]);
    view.update(
      hero(validators, health),
      attention(
        cluster,
        health.checks.filter((one) => one.state !== 'ok'),
      ),
      loadCard(known),
      card(
        `${number(rows.length)} of ${plural(health.checks.length, 'check')} passed`,
        table(['Check', 'Result'], rows),
        note(
          isolated(health.node ?? 'The node'),
          ' runs these checks on itself. ',
          h('code', {}, 'cybermesh node doctor'),
          ' shows the same list.',
        ),
      ),
    );
  }, REFRESH_MS);
}
