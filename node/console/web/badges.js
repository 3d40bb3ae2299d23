// Says how far a value is proven, and renders the values that several pages of the console show.

import { ApiError } from './api.js';
import { h, isolated, patch } from './dom.js';
import {
  SEVERITIES,
  clock,
  listed,
  msOf,
  now,
  number,
  plural,
  relative,
  severityName,
  short,
} from './format.js';
import { explanation, failedProof, lead, loading, mark, note, refusalBox, toned } from './parts.js';
import { lookedUp } from './proof.js';

/** @import { Content } from './dom.js' */
/** @import { AsOf, Rule } from 'answers' */
/** @import { Failure, Result, Trouble } from './types.js' */

/** An answer has the first 16 kill switches. */
const SWITCHES_MAX = 16;
/** An idle chain decides a block every 10 s, and `core.idle_block_ms` allows at most 60 s. An older decision is overdue. */
const DECISION_AGE_MS = 70_000;
const NO_PROOF = 'Lists of events and counts have no proof. Each event has its own.';
export const ACTION_TONES = { deny: 'failed', quarantine: 'warning', allow: 'ok', suspend: 'warning' };

/** @param {number} timeMs The time of the newest decision. */
export function isOverdue(timeMs) {
  return now() - timeMs > DECISION_AGE_MS;
}

/** Says why even a proven list may hide a trouble. @param {string} what @param {AsOf} asOf @param {string} href @returns {Trouble[]} */
export function gaps(what, { time, all_tenants, withheld }, href) {
  if (isOverdue(msOf(time)))
    return [{ tone: 'warning', text: `The node shows no recent state of the ${what}.`, href }];
  if (all_tenants && withheld.length === 0) return [];
  return [{ tone: 'neutral', text: `The node shows you only a part of the ${what}.`, href, isDoubt: true }];
}

/**
 * Returns the value of a source. If its proof has not arrived, the node's answer stays, with a warning.
 * @template T @param {{value: T | ApiError | undefined, reported?: T}} source @returns {[T | ApiError | undefined, Content]}
 */
export function orReported({ value, reported }) {
  if (!(value instanceof ApiError && reported)) return [value, null];
  const title = h('strong', {}, 'The proof has not arrived, so this page is not verified.');
  return [
    reported,
    h(
      'div',
      { class: 'notice warning', 'data-key': 'unproven', 'data-code': value.code },
      title,
      explanation(value),
    ),
  ];
}

/** Sets the age and the tone of a badge about the newest state. @param {HTMLElement} badge */
export function showAge(badge) {
  const timeMs = Number(badge.dataset.decided);
  badge.className = `badge ${isOverdue(timeMs) ? 'warning' : 'ok'}`;
  if (badge.lastElementChild) patch(badge.lastElementChild, relative(timeMs));
}

/** @param {string} text @param {string} title */
function unproven(text, title) {
  return h(
    'div',
    { class: 'proven' },
    h('span', { class: 'badge neutral', 'data-proof': 'unchecked', title }, text),
  );
}

/** Draws the value of a source, or says why it is missing. @template T @param {T | ApiError | undefined} value @param {(value: T) => any} draw @returns {any} */
export function whenLoaded(value, draw) {
  if (value === undefined) return loading();
  return value instanceof ApiError ? refusalBox(value) : draw(value);
}

/**
 * Like `whenLoaded`, but a failed proof also replaces the value.
 * @template T @param {Result<T> | ApiError | undefined} result
 * @param {(value: T, result: Exclude<Result<T>, {proof: 'failed'}>) => any} draw
 */
export function whenProven(result, draw) {
  return whenLoaded(result, (known) =>
    known.proof === 'failed' ? failedProof(known.failure) : draw(known.value, known),
  );
}

/** Returns the value of a source, unless it is loading or refused. @template T @param {T | ApiError | undefined} value */
export function loaded(value) {
  return value instanceof ApiError ? undefined : value;
}

/** @template T @param {Result<T> | ApiError | null | undefined} result */
export function valueOf(result) {
  return !result || result instanceof ApiError || result.proof === 'failed' ? null : result.value;
}

/**
 * Returns the badge of a result.
 * @param {Exclude<Result<unknown>, {proof: 'failed'}>} result
 * @param {{past?: boolean}} [options] A `past` result does not age.
 */
export function proven(result, { past = false } = {}) {
  if (result.proof === 'unchecked') {
    return result.reason === 'pending'
      ? unproven('Not yet proven…', 'The node reports this. The browser does not have the proof yet.')
      : unproven('Not proven: no genesis hash is pinned', 'Pin the hash at the top of the page.');
  }
  const title = `This browser has checked the proof for height ${number(result.height)}.`;
  const badge = h(
    'span',
    { title, class: 'badge ok', 'data-proof': 'verified', 'data-decided': past ? null : result.time_ms },
    mark(),
    'Proven ',
    h('span'),
  );
  if (!past) showAge(badge);
  return h('div', { class: 'proven' }, badge);
}

/**
 * Marks a further part of a page, unless the page's one badge says all about it.
 * @param {Exclude<Result<unknown>, {proof: 'failed'}>} result
 */
export function unlessProven(result) {
  const isException = result.proof === 'unchecked' ? result.reason === 'pending' : isOverdue(result.time_ms);
  return isException && proven(result);
}

/** Returns the one badge of a page that mixes answers, which is that of the weakest. @param {(Result<unknown> | ApiError | undefined)[]} results */
export function weakest(...results) {
  const shown = results.flatMap((result) =>
    !result || result instanceof ApiError || result.proof === 'failed' ? [] : [result],
  );
  const [first] = shown.sort((a, b) => (a.time_ms ?? 0) - (b.time_ms ?? 0));
  return first && proven(shown.find(({ proof }) => proof === 'unchecked') ?? first);
}

/** Returns the badge of a page that is one list without a proof. */
export function reportedList() {
  return unproven('Reported by the node', NO_PROOF);
}

/** Marks a list or a count as an exception to its page's badge. */
export function reportedPart() {
  return h('span', { class: 'note', 'data-proof': 'unchecked', title: NO_PROOF }, 'Reported by the node');
}

/** Says from when an answer is complete, if it does not cover its whole range. @param {{as_of: AsOf, covers_since?: string | null}} answer */
export function partialNote({ as_of: { complete_since }, covers_since }) {
  if (covers_since) return note(`Counts only the newest events, since ${clock(covers_since, 'minutes')}.`);
  return (
    complete_since !== null &&
    note(toned('warning', `The answer is complete only since ${clock(complete_since)}.`))
  );
}

/** @param {Failure} failure */
export function failureSentence(failure) {
  return toned(
    'failed',
    failure.code === 'genesis.other'
      ? 'This node belongs to another chain.'
      : 'The answer of the node fails its proof.',
  );
}

/** Returns the whole content of a page whose proof failed. @param {Failure} failure */
export function failedPage(failure) {
  return [
    lead(failureSentence(failure), h('p', {}, 'The console shows no value from this answer.')),
    failedProof(failure),
  ];
}

/** @param {number | null} id */
export function severity(id) {
  if (id === null) return h('span', { class: 'muted' }, 'unknown');
  const tone = id >= SEVERITIES.length || id < 4 ? null : id === 4 ? 'warning' : 'failed';
  return h('span', { class: `chip ${tone ?? 'neutral'}` }, severityName(id));
}

/** @param {string} scope */
export function scopeName(scope) {
  return scope === '*' ? 'everybody' : `${scope.includes('/') ? 'path' : 'tenant'} ${scope}`;
}

/** @param {Pick<Rule, 'reason'> & Partial<Rule>} rule @returns {Content} */
export function reason(rule) {
  const operator = rule.by_name ?? (rule.by && short(rule.by, 8));
  return [operator && ['requested by ', lookedUp(operator), rule.reason && ': '], isolated(rule.reason)];
}

/**
 * Says for which tenants a list is complete.
 * @param {{proof: string,  value: {as_of: AsOf}}} result @param {'rules' | 'agents' | 'rules and agents'} [content]
 */
export function completeness({ proof, value: { as_of } }, content = 'rules') {
  const claim = `The list of ${content} ${proof === 'verified' ? 'is proven complete for' : 'covers'}`;
  const { tenants, all_tenants: all } = as_of;
  const refused = as_of.withheld.length > 0 ? ` The node has refused ${listed(as_of.withheld)}.` : '';
  if (all) return `${claim} all tenants.${refused}`;
  const none = content === 'rules' ? 'the rules that bind everybody' : 'no tenant';
  const own =
    tenants.length === 0 ? none : `${tenants.length === 1 ? 'tenant' : 'tenants'} ${listed(tenants)}`;
  return `${claim} ${own}. It leaves out the ${content} of other tenants.${refused}`;
}

/** Returns a notice about the standing kill switches. @param {Rule[]} first @param {string} [about] Limits the counted rules. */
export function switchNotice(first, about = '') {
  const count = first.length;
  const describe = (/** @type {Rule} */ rule) =>
    h(
      'p',
      {},
      isolated(rule.scope === '*' ? 'All agents' : `The agents of ${scopeName(rule.scope)}`),
      ` ignore automatic rules and deny lists until ${clock(rule.expires_at, 'minutes')} (`,
      h('span', {}, reason(rule)),
      '). ',
      `The switch suspends ${rule.suspends === 0 ? 'no rule' : plural(rule.suspends, 'rule')}${about}.`,
    );
  return (
    count > 0 &&
    h(
      'div',
      { class: 'notice warning', 'data-key': 'switches' },
      h(
        'p',
        {},
        toned(
          'warning',
          h('strong', {}, count === 1 ? 'A kill switch stands.' : `${number(count)} kill switches stand.`),
        ),
      ),
      first.map(describe),
      note(count === SWITCHES_MAX && 'Further ones may stand. ', 'The rules of operators stay active.'),
    )
  );
}

/** @param {Pick<Rule, 'action' | 'scope' | 'suspended_for'>} rule */
export function actionCell({ action, scope, suspended_for = [] }) {
  const isOff = suspended_for.includes(scope);
  return [
    h('span', { class: `chip ${isOff ? 'neutral' : ACTION_TONES[action]}` }, action),
    suspended_for.length > 0 &&
      note(toned('warning', isOff ? 'suspended' : isolated(`suspended for ${listed(suspended_for)}`))),
  ];
}
