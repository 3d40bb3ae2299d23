// The tables of rules and of pending rules. An active rule has its button before its proof, because the local process
// proves the preview.

import { canAct, pendingActions, ruleActions, selectionBox } from './act.js';
import { actionCell, scopeName } from './badges.js';
import { clipped, h, isolated, quoted } from './dom.js';
import { duration, msOf, number, plural, short } from './format.js';
import { ago, note, table as plainTable, tableAround, tableRow } from './parts.js';
import { href, subjectLink, tenantOf } from './routes.js';

/** @import { Content } from './dom.js' */
/** @import { ListSummary, PendingRule, Rule } from 'answers' */

/** @param {string} policy The tenant and the name. */
export function policyLink(policy) {
  return h('a', { href: href(['policies', ...policy.split('/')]) }, isolated(policy));
}

/** @param {Rule} rule @returns {Content} */
function subjectCell({ action, kind, value, scope }) {
  if (action === 'suspend') return 'automatic rules and deny lists';
  return subjectLink(kind, value, tenantOf(scope), clipped);
}

/** Names the attack or the operator's reason, and below it the rule's author. @param {Rule} rule @returns {Content} */
function whyCell({ title, target, reason, cause, by, by_name }) {
  const author = by && note(cause ? 'approved by ' : 'by ', isolated(by_name ?? short(by, 8)));
  // A title has no proof, so it never stands above the words of an operator.
  if (!title || !cause) return [isolated(reason), author];
  return [
    h('a', { class: 'reported', href: href(['events'], { title, since: '30d' }) }, quoted(title)),
    target && [' on ', quoted(target)],
    note(isolated(reason)),
    author,
  ];
}

/** @param {string[]} names @param {{key: string, cells: Content[], actions: Content}[]} rows @param {boolean} hasButtons */
function withActions(names, rows, hasButtons) {
  const columns = hasButtons && canAct() ? [...names, 'Actions'] : names;
  const body = rows.map(({ key, cells, actions }) =>
    tableRow(columns, [...cells, actions].slice(0, columns.length), key),
  );
  const table = tableAround(columns, h('tbody', {}, body));
  return h(
    'div',
    { class: 'rules' },
    table,
    table.querySelector('.reported') && note('The names of attacks are reported by the node.'),
  );
}

/** @param {Rule[]} rules */
export function rulesTable(rules, hasButtons = true) {
  const rows = rules.map((rule) => ({
    key: [rule.kind, rule.value, rule.scope, rule.action, rule.origin, rule.list].join(' '),
    cells: [
      subjectCell(rule),
      actionCell(rule),
      whyCell(rule),
      isolated(scopeName(rule.scope)),
      number(rule.priority),
      ago(rule.expires_at),
    ],
    actions: ruleActions(rule),
  }));
  return withActions(['Subject', 'Rule', 'Why', 'For', 'Priority', 'Ends'], rows, hasButtons);
}

/** Gives each list one row, however many entries it has. @param {ListSummary[]} lists */
export function listsTable(lists) {
  const rows = lists.map(({ name, scope, action, entries, changed_at, expires_at }) => [
    h('a', { href: href(['rules'], { list: name }) }, isolated(name)),
    actionCell({ action, scope, suspended_for: [] }),
    plural(entries, 'entry', 'entries'),
    isolated(scopeName(scope)),
    ago(changed_at),
    ago(expires_at),
  ]);
  return h(
    'div',
    { class: 'rules lists' },
    plainTable(['List', 'Rule', 'Size', 'For', 'Last change', 'First entry ends'], rows),
  );
}

/** Returns the size, the lifetime and the priority. @param {PendingRule} pending */
function terms({ rule: { kind, value, made_at, expires_at, priority }, lifts }) {
  const isV6 = value.includes(':');
  const bits = (isV6 ? 128 : 32) - Number(value.split('/')[1]);
  const parts = [
    kind === 'cidr' && `${isV6 ? `2^${bits}` : number(2 ** bits)} addresses`,
    !lifts && `for ${duration(msOf(expires_at) - msOf(made_at))}`,
    `priority ${number(priority)}`,
  ];
  return note(parts.filter(Boolean).join(', '));
}

/** @param {PendingRule[]} pendingRules */
export function pendingTable(pendingRules, isProven = true, isSelectable = false) {
  const rows = pendingRules.map((pending) => {
    const { id, rule, lifts, held } = pending;
    return {
      key: id,
      cells: [
        h('div', { class: 'selectable' }, isSelectable && selectionBox(pending), h('div', {}, whyCell(rule))),
        [
          lifts && 'lift ',
          actionCell(rule),
          ' ',
          subjectCell(rule),
          isolated(` for ${scopeName(rule.scope)}`),
          terms(pending),
        ],
        [isolated(held), note('lapses ', ago(pending.expires_at))],
      ],
      actions: pendingActions(pending),
    };
  });
  return withActions(['Why', 'Pending rule', 'Waits'], rows, isProven);
}
