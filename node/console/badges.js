// Says how far a value is proven, and renders the values that several pages of the console show.

import { clipped, h, isolated, patch } from './dom.js';
import { SEVERITIES, clock, listed, number, percent, relative, severityName, short } from './format.js';
import { failedProof, lead, mark, note, nowrap, tableAround, tableRow, toned } from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink, subjectLink } from './routes.js';

/** @import { Content } from './dom.js' */
/** @import { Extent, Failure, Outcome, Result, Rule } from './types.js' */

/** An idle chain decides a block every 10 s, and `core.idle_block_ms` allows at most 60 s. An older decision is overdue. */
const DECISION_AGE_MS = 70_000;

/** @param {number} timeMs The time of the newest decision. */
export function isOverdue(timeMs) {
  return Date.now() - timeMs > DECISION_AGE_MS;
}

/** Sets the age and the tone of a badge about the newest state. @param {HTMLElement} badge */
export function showAge(badge) {
  const timeMs = Number(badge.dataset.decided);
  badge.className = `badge ${isOverdue(timeMs) ? 'warning' : 'ok'}`;
  if (badge.lastElementChild) patch(badge.lastElementChild, relative(timeMs));
}

/** @param {string} reason */
export function unchecked(reason) {
  return h('span', { class: 'badge neutral', 'data-proof': 'unchecked' }, `not checked: ${reason}`);
}

/**
 * Returns the badge of a result, with the limit of every proof in the console.
 * @param {Exclude<Result<unknown>, {proof: 'failed'}>} result
 * @param {{past?: boolean}} [options] A `past` result shows its time of day, and all others show their age.
 */
export function proven(result, { past = false } = {}) {
  if (result.proof === 'unchecked') {
    return h('div', { class: 'proven' }, unchecked(result.reason === 'no-genesis' ? 'no genesis hash is pinned' : 'this console cannot verify'));
  }
  const badge = h('span', { class: 'badge ok', 'data-proof': 'verified', 'data-decided': past ? null : result.time_ms },
    mark(), `proven at height ${number(result.height)}, `, h('span', {}, clock(result.time_ms)));
  if (!past) showAge(badge);
  return h('div', { class: 'proven' }, badge, note('A lying node can serve lying pages. For evidence, save an event’s receipt.'));
}

/** Returns the badge of a list of items, which has no proof. */
export function reportedList() {
  const badge = h('span', { class: 'badge neutral', 'data-proof': 'unchecked' }, 'reported by the node, without proof');
  return h('div', { class: 'proven' }, badge, note('Select an outcome to verify its event.'));
}

/** @param {Failure} failure */
export function failureSentence(failure) {
  return failure.code === 'genesis.other' ? 'This node belongs to another chain.' : 'The answer of the node fails its proof.';
}

/** Returns the whole content of a page whose proof failed. @param {Failure} failure */
export function failedPage(failure) {
  return [lead(toned('failed', failureSentence(failure)), h('p', {}, 'The console shows no value from this answer.')), failedProof(failure)];
}

/** @param {number | null} id */
export function severity(id) {
  if (id === null) return h('span', { class: 'muted' }, 'unknown');
  const tone = id >= SEVERITIES.length || id < 4 ? null : id === 4 ? 'warning' : 'failed';
  return h('span', { class: tone && `chip ${tone}` }, severityName(id));
}

/** @param {Outcome} outcome */
export function outcomeName(outcome) {
  return outcome.code ?? `outcome ${outcome.number}`;
}

/** @param {string} scope */
export function scopeName(scope) {
  return scope === '*' ? 'everybody' : `tenant ${scope}`;
}

/** @param {Rule} rule @returns {Content} */
function reason(rule) {
  const [, score, producers] = (rule.automatic && /^score (\d+) of 10000, (by .*)$/.exec(rule.reason)) || [];
  if (score) return `score ${percent(Number(score))}, ${producers}`;
  const operator = rule.by_name ?? (rule.by && short(rule.by, 8));
  return [operator && ['requested by ', lookedUp(operator), rule.reason && ': '], isolated(rule.reason)];
}

/** Says for which tenants a list has every rule. @param {{proof: string, value: {extent: Extent | null}}} result */
export function completeness({ proof, value: { extent } }) {
  if (!extent) return 'Without the verifier, the list of rules may be incomplete.';
  const claim = proof === 'verified' ? 'The list of rules is proven complete for' : 'The list of rules covers';
  const { tenants, all } = extent;
  if (all) return `${claim} all tenants.`;
  const own = tenants.length === 0 ? 'the rules that bind everybody' : `${tenants.length === 1 ? 'tenant' : 'tenants'} ${listed(tenants)}`;
  return `${claim} ${own}. It leaves out the rules of other tenants.`;
}

/** @param {Rule[]} rules @param {{evidence?: boolean}} [options] `evidence` adds the events that each rule cites. */
export function rulesTable(rules, { evidence = false } = {}) {
  const columns = ['Subject', 'Action', 'Scope', 'Priority', 'Until', 'Reason'];
  const cited = (/** @type {Rule} */ rule) =>
    h('ul', { class: 'chips' }, rule.rests_on.map((id) => h('li', { class: 'mono' }, eventLink(id, `event ${short(id, 8)}`))));
  const rows = rules.map((rule) => tableRow(columns, [
    subjectLink(rule.kind, rule.value, rule.scope === '*' ? null : rule.scope, clipped),
    h('span', { class: `chip ${{ deny: 'failed', quarantine: 'warning', allow: 'ok' }[rule.action]}` }, rule.action),
    isolated(scopeName(rule.scope)),
    number(rule.priority),
    [nowrap(clock(rule.expires_at_ms, 'minutes'), ','), ' ', nowrap(relative(rule.expires_at_ms))],
    [h('span', {}, reason(rule)), evidence && rule.rests_on.length > 0 && cited(rule)],
  ], [rule.kind, rule.value, rule.scope, rule.action, rule.automatic].join(' ')));
  return tableAround(columns, h('tbody', {}, rows));
}
