// The history of rules, which the node reports without proof: its table, the periods of rules, and the open proposals.

import { ApiError } from './api.js';
import { actionCell, partialNote, reason, reportedList, scopeName } from './badges.js';
import { approveCommand } from './commands.js';
import { clipped, h, isolated } from './dom.js';
import { clock } from './format.js';
import { card, note, nowrap, refusalBox, table } from './parts.js';
import { eventLink, subjectLink, tenantOf } from './routes.js';

/** @import { Rule, RuleChange, RuleHistory } from './types.js' */
/** @typedef {Pick<Rule, 'kind' | 'value' | 'scope' | 'action' | 'origin'>} RuleKey */
/** @typedef {{rule: RuleKey, from: number, to: number}} Period A time in which a rule stood without a gap. */

/** A card shows ten changes or proposals. The command line has all of them. */
const ROWS_MAX = 10;

/** @param {RuleKey} a @param {RuleKey} b */
export function isSameRule(a, b) {
  return a.kind === b.kind && a.value === b.value && a.scope === b.scope && a.action === b.action && a.origin === b.origin;
}

/** Joins each rule with its renewals, oldest period first. @param {RuleChange[]} changes Newest first. */
export function periods(changes) {
  /** @type {Period[]} */
  const found = [];
  for (const rule of changes.toReversed()) {
    const open = found.findLast((period) => isSameRule(period.rule, rule) && period.to >= rule.time_ms);
    if (open && rule.change === 'lifted') open.to = rule.time_ms;
    if (rule.change !== 'made' && rule.change !== 'renewed') continue;
    if (open) open.to = rule.expires_at_ms;
    else found.push({ rule, from: rule.time_ms, to: rule.expires_at_ms });
  }
  return found;
}

/** Lists the proposals that no later change has ended, each with its command. @param {RuleChange[]} changes Newest first. */
export function proposalsCard(changes) {
  const isLast = (/** @type {RuleChange} */ proposal) => changes.find((one) => one.held && isSameRule(one, proposal)) === proposal;
  const open = changes.filter((one) => one.change === 'proposed' && isLast(one)).slice(0, ROWS_MAX);
  return open.length > 0 && card('Waiting for approval',
    h('ul', { class: 'alerts' }, open.map((one) => h('li', {},
      h('p', {}, actionCell(one), ' ', subjectLink(one.kind, one.value, tenantOf(one.scope), clipped), isolated(` for ${scopeName(one.scope)} (${one.held}): `), reason({ ...one, by: null })),
      approveCommand(one, one.held)))),
    reportedList([h('code', {}, 'cybermesh rule list --proposed'), ' proves all proposals.']));
}

/** @param {RuleHistory | ApiError} history */
export function historyCard(history) {
  if (history instanceof ApiError) return card('History', refusalBox(history));
  const { changes, next } = history;
  const rows = changes.slice(0, ROWS_MAX).map((one) => [
    nowrap(clock(one.time_ms)),
    one.event ? eventLink(one.event, one.change) : one.change,
    [actionCell(one), ' ', isolated(scopeName(one.scope)), one.kind === 'cidr' && note(isolated(one.value)), one.held && note(isolated(`proposal: ${one.held}`))],
    isolated(one.by ?? (one.change === 'expired' ? '' : `the ${one.origin === 'requested' ? 'chain' : one.origin}`)),
    reason({ ...one, by: null }),
  ]);
  return card('History',
    rows.length > 0 ? table(['Time', 'Change', 'Rule', 'By', 'Reason'], rows) : h('p', {}, 'The node knows no change of a rule for this subject.'),
    partialNote(history),
    (next || changes.length > ROWS_MAX) && note('These are the newest changes. ', h('code', {}, 'cybermesh rule history'), ' lists all.'),
    reportedList(null));
}
