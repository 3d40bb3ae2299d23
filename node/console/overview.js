// The overview, which follows the cluster while it is open, and the list of all checks.

import { ApiError } from './api.js';
import { completeness, failureSentence, isOverdue, proven, rulesTable, switchNotice } from './badges.js';
import { ring, roundUp, timeChart } from './charts.js';
import { suggestedCommand } from './commands.js';
import { h, isolated } from './dom.js';
import { HOUR_MS, MINUTE_MS, clock, duration, number, plural } from './format.js';
import { card, command, failedProof, lead, note, nowrap, prose, refusalBox, table, toned } from './parts.js';
import { blockLink } from './routes.js';
import { absence, whyUnknown } from './validators.js';
import { refusalAsValue, refusalSentence } from './view.js';

/** @import { Point } from './charts.js' */
/** @import { Content } from './dom.js' */
/** @import { Tone } from './parts.js' */
/** @import { Check, Health, History, Result, RuleList, Validator, Validators } from './types.js' */
/** @import { View } from './view.js' */

/** Each request adds a line to the node's audit log, so the overview asks only every 2 s. */
const REFRESH_MS = 2000;
/** The overview reads the history and the rules every 30 s, so that the proof of the rules stays recent. */
const SLOW_REFRESH_MS = 30_000;
/** The cluster counts as stalled if an item has waited for 30 s and no event is decided. */
const STALL_MS = 30_000;
/** The overview lists five rules. The rules page has more. */
const RULES_MAX = 5;

/**
 * Returns the tone, the conclusion and its reason.
 * @param {Validators} set @param {number | null} decidedAt @param {Health | null} health @returns {[Tone, string, string]}
 */
function conclusion(set, decidedAt, health) {
  const { validators, quorum, present } = set;
  const total = validators.length;
  if (present === null) {
    if (set.newest_age_ms !== null) return ['warning', 'The state of the cluster is unknown.', whyUnknown(set)];
    return ['neutral', `The chain has ${plural(total, 'validator')}; their health is unknown.`, whyUnknown(set)];
  }
  const count = `${absence(set)}${present} of ${plural(total, 'validator')} ${present === 1 ? 'is' : 'are'} online, and the quorum is ${quorum}.`;
  if (present < quorum) return ['failed', 'No quorum: nothing is being decided.', `${count} New events wait.`];
  if ((health?.current.oldest_waiting_ms ?? 0) > STALL_MS && !health?.current.events_per_s) {
    return ['failed', 'Events are waiting, but none is being decided.', count];
  }
  // Heartbeats show that validators run, but only a decision shows that they vote.
  if (decidedAt !== null && isOverdue(decidedAt)) {
    const cause = 'The chain has stopped, the node is behind, or a clock is wrong.';
    return ['warning', 'The node shows no recent decision.', `Its newest decision is from ${clock(decidedAt)}. ${cause} ${count}`];
  }
  if (present === quorum) return ['warning', 'Working, but one more failure stops decisions.', count];
  const reserve = `${count} The cluster tolerates ${present - quorum === 1 ? 'one failure' : `${present - quorum} failures`}.`;
  if (present < total) return ['warning', `Working, but ${plural(total - present, 'validator is', 'validators are')} missing.`, reserve];
  const failed = health?.checks.filter((one) => one.state === 'failed').length;
  if (failed) return ['warning', `Working, but ${plural(failed, 'check has', 'checks have')} failed.`, reserve];
  const open = health?.checks.filter((one) => one.state !== 'ok').length;
  return ['ok', 'Healthy. Events are being decided.', open ? `${reserve} ${plural(open, 'check needs', 'checks need')} attention.` : reserve];
}

/** @param {number | null} height @param {Health['current'] | undefined} now */
function figures(height, now) {
  const figure = (/** @type {string} */ label, /** @type {Content} */ value, /** @type {string} */ unit) =>
    h('div', {}, h('dt', {}, label), h('dd', { class: 'value' }, value), h('dd', { class: 'note' }, unit));
  const idle = now?.finality_p50_ms === null && now.events_per_s === 0;
  return h('dl', { class: 'figures' },
    figure('Height', height ? blockLink(height) : number(height), 'certified'),
    figure('Finality, p50', duration(now?.finality_p50_ms), idle ? 'no event in the last minute' : `p99 ${duration(now?.finality_p99_ms)}`),
    figure('Events', number(now?.events_per_s), 'per second'),
    figure('Waiting', number(now?.waiting), now?.waiting ? `oldest ${duration(now.oldest_waiting_ms)}` : 'items'),
    figure('Kafka lag', number(now?.kafka_lag), 'records'));
}

/** @param {Result<Validators> | ApiError} result @param {Health | null} health */
function hero(result, health) {
  const frame = (/** @type {Content[]} */ ...content) => h('section', { class: 'card hero' }, ...content);
  if (result instanceof ApiError) {
    return frame(lead(toned('failed', refusalSentence(result)), refusalBox(result), figures(null, health?.current)));
  }
  if (result.proof === 'failed') {
    return frame(lead(toned('failed', failureSentence(result.failure)), failedProof(result.failure), figures(null, health?.current)));
  }
  const [tone, text, reason] = conclusion(result.value, result.time_ms, health);
  const source = result.proof === 'verified' && result.value.present !== null
    && note('This browser checked the signed heartbeats and the height. The other numbers are reported by the node, without proof.');
  const summary = lead(toned(tone, text), h('p', {}, reason), figures(result.height, health?.current), source, proven(result));
  summary.firstElementChild?.setAttribute('aria-live', 'polite');
  return frame(ring(result.value.validators, result.value.quorum), summary);
}

/** @param {Validator} validator */
function missingAlert({ name, heartbeat, failure, link }) {
  let seen = `The node has no recent heartbeat of ${name}.${heartbeat ? ` The last one is from ${clock(heartbeat.time_ms)}.` : ''}`;
  if (failure) seen = `Its heartbeat fails with ${failure.code}. ${failure.meaning}`;
  return h('li', { 'data-key': `validator ${name}` },
    h('h3', {}, toned('failed', `${name} is missing`)),
    h('p', { class: 'muted' }, seen, link?.error && [' The link reports: ', isolated(link.error)]),
    h('p', {}, 'Start the validator. If it runs, run this in its home:'),
    command('cybermesh doctor'));
}

/** @param {Check} check */
function checkAlert({ check, state, seen, remedy, command: next }) {
  return h('li', { 'data-key': check },
    h('h3', {}, toned(state === 'failed' ? 'failed' : 'warning', check)),
    h('p', { class: 'muted' }, prose(seen)),
    remedy && h('p', {}, prose(remedy)),
    next && suggestedCommand(next));
}

/** @param {Check[]} checks */
function worstFirst(checks) {
  const order = ['failed', 'warning', 'ok'];
  return checks.toSorted((a, b) => order.indexOf(a.state) - order.indexOf(b.state));
}

/** @param {Validator[]} validators @param {Health | ApiError} health @param {boolean} calm Whether the rest of the page shows no problem. */
function attention(validators, health, calm) {
  const checks = health instanceof ApiError ? [] : worstFirst(health.checks);
  const open = checks.filter((one) => one.state !== 'ok');
  const missing = validators.filter((one) => one.present === false);
  // The alert about a missing validator includes the state of its link.
  const others = open.filter(({ check }) => !missing.some(({ name }) => check === `peer ${name}`));
  const alerts = [...missing.map(missingAlert), ...others.map(checkAlert)];
  return card('Needs attention',
    alerts.length > 0 && h('ul', { class: 'alerts' }, alerts),
    health instanceof ApiError ? refusalBox(health) : h('p', { 'data-key': 'checks' },
      calm && alerts.length === 0 && 'Nothing needs attention. ',
      `${checks.length - open.length} of ${plural(checks.length, 'check')} passed: `, h('a', { href: '#/health' }, 'see all checks'), '.'));
}

/** @param {History | ApiError} history */
function loadCard(history) {
  const title = 'Events per second';
  if (history instanceof ApiError) return card(title, refusalBox(history));
  /** @type {Point[][]} */
  const runs = [];
  let previous = -Infinity;
  for (const { time_ms, events_per_s } of history.rows) {
    if (events_per_s === null) continue;
    if (time_ms - previous > 2.5 * MINUTE_MS) runs.push([]);
    runs.at(-1)?.push([time_ms, events_per_s]);
    previous = time_ms;
  }
  const first = runs[0]?.[0]?.[0];
  if (first === undefined) return card(title, h('p', { class: 'muted' }, 'The node has not measured a full minute yet.'));
  const from = Math.min(first, previous - 10 * MINUTE_MS);
  const peak = Math.max(...runs.flat().map(([, value]) => value));
  const time = (/** @type {number} */ ms) => clock(ms, 'minutes').slice(-5);
  const partial = previous - first < 24 * HOUR_MS - 2 * MINUTE_MS;
  return card(partial ? `${title} since ${clock(first, 'minutes')}` : `${title}, last 24 hours`,
    timeChart({
      label: `Events per second since ${clock(first, 'minutes')}. The peak is ${number(peak)}.`,
      from,
      to: previous,
      top: roundUp(peak),
      format: (value) => (value >= 1000 ? `${number(value / 1000)}k` : number(value)),
      times: [time(from), time((from + previous) / 2), time(previous)],
      runs,
    }),
    partial && note('A restart of the node clears its history.'));
}

/** @param {Result<RuleList> | ApiError} result @returns {Content} */
function newestRules(result) {
  if (result instanceof ApiError) return refusalBox(result);
  if (result.proof === 'failed') return failedProof(result.failure);
  const { rules } = result.value;
  return [
    rules.length === 0 ? h('p', { class: 'muted' }, 'No rule is in force.') : rulesTable(rules.slice(0, RULES_MAX)),
    proven(result),
    note(completeness(result), ' ', rules.length > 0 && h('a', { href: '#/rules' }, 'See all rules')),
  ];
}

/** @param {View} view */
export function overviewPage(view) {
  const { api, signal } = view;
  /** The parts that the page reads less often. @type {{at: number, history: History | ApiError, rules: Result<RuleList> | ApiError} | null} */
  let slow = null;
  return view.run(async () => {
    const chain = view.chain();
    const due = slow === null || Date.now() - slow.at >= SLOW_REFRESH_MS;
    /** @type {[Result<Validators> | ApiError, Health | ApiError, History | ApiError, Result<RuleList> | ApiError]} */
    const [validators, health, history, rules] = await Promise.all([
      chain.then((one) => one.validators(signal)).catch(refusalAsValue),
      api.json('/v1/health', {}, signal).catch(refusalAsValue),
      slow && !due ? slow.history : api.json('/v1/history', {}, signal).catch(refusalAsValue),
      slow && !due ? slow.rules : chain.then((one) => one.rules(signal)).catch(refusalAsValue),
    ]);
    if (due) slow = { at: Date.now(), history, rules };
    const reported = health instanceof ApiError ? null : health;
    const set = validators instanceof ApiError || validators.proof === 'failed' ? null : validators;
    const rulesFailed = !(rules instanceof ApiError) && rules.proof === 'failed';
    const switches = !(rules instanceof ApiError) && rules.proof !== 'failed' && switchNotice(rules.value.switches);
    const calm = set !== null && !rulesFailed && !switches && conclusion(set.value, set.time_ms, reported)[0] === 'ok';
    view.update(
      hero(validators, reported),
      switches,
      h('div', { class: 'columns' }, attention(set?.value.validators ?? [], health, calm), loadCard(history)),
      card('Newest rules', newestRules(rules)));
  }, REFRESH_MS);
}

/** @param {View} view */
export function healthPage(view) {
  return view.run(async () => {
    /** @type {Health} */
    const { node, time_ms, checks } = await view.api.json('/v1/health', {}, view.signal);
    const open = worstFirst(checks).filter((one) => one.state !== 'ok');
    const text = open.length === 0
      ? toned('ok', `All ${plural(checks.length, 'check')} pass.`)
      : toned(open[0]?.state ?? 'warning', `${open.length} of ${plural(checks.length, 'check')} ${open.length === 1 ? 'needs' : 'need'} attention.`);
    const rows = checks.filter((one) => one.state === 'ok').map(({ check, seen }) => [nowrap(toned('ok', check)), prose(seen)]);
    view.show(
      lead(text, h('p', {}, isolated(node ?? 'The node'), ` ran these checks on itself at ${clock(time_ms)}. `, h('code', {}, 'cybermesh doctor'), ' shows the same list.')),
      open.length > 0 && card('Needs attention', h('ul', { class: 'alerts' }, open.map(checkAlert))),
      rows.length > 0 && card('Passed', table(['Check', 'Result'], rows)));
  });
}
