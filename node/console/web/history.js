// The history of rules, which the node reports without proof: its table, and the periods of rules.

import { ApiError } from './api.js';
import { actionCell, partialNote, reason, reportedPart, scopeName } from './badges.js';
import { h, isolated } from './dom.js';
import { msOf } from './format.js';
import { ago, card, note, panel, refusalBox, table } from './parts.js';
import { eventLink } from './routes.js';

/** @import { Rule, RuleChange, RuleChangeList } from 'answers' */
/** @typedef {Pick<Rule, 'kind' | 'value' | 'scope' | 'action' | 'origin' | 'list'>} RuleKey */
/** @typedef {{rule: RuleKey, from: number, to: number}} Period A time in which a rule stood without a gap. */

/** A card shows ten changes. The command line has all of them. */
const ROWS_MAX = 10;

/** @param {RuleKey} a @param {RuleKey} b */
export function isSameRule(a, b) {
  return (
    a.kind === b.kind &&
    a.value === b.value &&
    a.scope === b.scope &&
    a.action === b.action &&
    a.origin === b.origin &&
    a.list === b.list
  );
}

/** Joins each rule with its renewals, oldest period first. @param {RuleChange[]} changes Newest first. */
export function periods(changes) {
  /** @type {Period[]} */
  const found = [];
  for (const { rule, change, time } of changes.toReversed()) {
    const open = found.findLast((period) => isSameRule(period.rule, rule) && period.to >= msOf(time));
    if (open && change === 'lifted') open.to = msOf(time);
    if (change !== 'made' && change !== 'renewed') continue;
    if (open) open.to = msOf(rule.expires_at);
    else found.push({ rule, from: msOf(time), to: msOf(rule.expires_at) });
  }
  return found;
}

/** Names the author of a change that no person has signed. @param {RuleChange} changed */
function author({ change, rule: { origin } }) {
  if (change === 'lifted') return origin === 'shared' ? 'chain' : 'administrators';
  if (origin === 'shared') return 'partners';
  return origin === 'requested' ? 'chain' : origin;
}

/** @param {RuleChangeList | ApiError} history */
export function historyCard(history) {
  if (history instanceof ApiError) return card('History', refusalBox(history));
  const { changes, next_page_token: next } = history;
  const rows = changes
    .slice(0, ROWS_MAX)
    .map((one) => [
      one.event ? eventLink(one.event, one.change) : one.change,
      [
        actionCell(one.rule),
        ' ',
        isolated(scopeName(one.rule.scope)),
        one.rule.kind === 'cidr' && note(isolated(one.rule.value)),
        one.held && note(isolated(`pending: ${one.held}`)),
      ],
      isolated(one.by ?? (one.change === 'expired' ? '' : `the ${author(one)}`)),
      reason({ ...one.rule, by: null }),
      ago(one.time),
    ]);
  if (rows.length === 0) return null;
  return panel(
    'History',
    reportedPart(),
    table(['Change', 'Rule', 'By', 'Reason', 'Time'], rows),
    partialNote(history),
    (next || changes.length > ROWS_MAX) &&
      note('These are the newest changes. ', h('code', {}, 'cybermesh rule history'), ' lists all.'),
  );
}
