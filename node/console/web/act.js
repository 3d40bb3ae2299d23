// The buttons that act. A button only proposes requests: the dialog shows the preview of `cybermesh console`, which signs.
//
// Each function returns null on a node's page, and without an operator's key.

import { openDialog, openSubjectForm } from './dialog.js';
import { h } from './dom.js';
import { DAY_MS, HOUR_MS } from './format.js';
import { operator } from './local.js';
import { tenantOf } from './routes.js';
import { blockedTenants, liftOf, waysToEnd, waysToUnblock } from './ways.js';

/** @import { Event, PendingRule, Rule, Subject } from 'answers' */
/** @import { Request, Way } from './ways.js' */
/** @typedef {{primary?: boolean, about?: string}} Look `about` tells equal buttons apart for a screen reader. */

/** A subject's page offers to unblock for three tenants. The table of rules has a button for each rule. */
const TENANTS_MAX = 3;

export function canAct() {
  return operator() !== null;
}

/** The key keeps `patch` from giving a focused button another meaning. @param {string} label @param {Way[]} ways @param {Look} [look] */
function button(label, ways, { primary = false, about } = {}) {
  if (!canAct() || ways.length === 0) return null;
  const attributes = {
    type: 'button',
    class: primary ? 'act primary' : 'act',
    'aria-haspopup': 'dialog',
    'aria-description': about,
    'data-key': `${label} ${about}`,
    'data-act': JSON.stringify(ways),
  };
  return h('button', attributes, label);
}

/** @param {(HTMLElement | null | false)[]} buttons */
function group(...buttons) {
  return buttons.some(Boolean) ? h('div', { class: 'acts' }, buttons) : null;
}

/** @param {string} label @param {Request} request @param {Look} [look] */
export function actionButton(label, request, look) {
  return button(label, [{ label, request }], look);
}

/** Returns the button that asks for a subject to block or to allow. */
export function blockButton() {
  const attributes = { type: 'button', class: 'act', 'aria-haspopup': 'dialog', 'data-act': '' };
  return canAct() ? h('button', attributes, 'Block or allow…') : null;
}

/** Returns the button that ends a rule. Only a sync ends the `allow` of a list. @param {Rule} rule */
export function ruleActions(rule) {
  const { action, value, scope, list } = rule;
  if (action === 'suspend') return actionButton('Resume', { action: 'resume', scope }, { about: scope });
  if (action === 'allow') return list ? null : actionButton('Lift', liftOf(rule), { about: value });
  return button('Unblock', waysToEnd(rule), { about: value });
}

/** Returns Approve and Reject. The row must be proven, because its id chooses the rule. @param {PendingRule} pending */
export function pendingActions({ id, rule, lifts }) {
  if (!canAct()) return null;
  const about = rule.value;
  const isOwn = rule.by_name === operator()?.name;
  // A rejection is a lift. It would propose a pending lift again, and it changes no list.
  const canReject = !lifts && !rule.list;
  const label = isOwn ? 'Withdraw' : 'Reject';
  return group(
    isOwn
      ? h('span', { class: 'note' }, 'Needs another operator')
      : actionButton('Approve', { action: 'approve', id, scope: rule.scope }, { primary: true, about }),
    canReject && button(label, [{ label, request: liftOf(rule), verb: label }], { about }),
  );
}

/** Returns the box that selects a pending block. The row must be proven. @param {PendingRule} pending */
export function selectionBox({ id, rule, lifts }) {
  if (!canAct() || lifts || rule.action === 'allow' || rule.by_name === operator()?.name) return null;
  const attributes = { type: 'checkbox', class: 'selection', value: id, 'data-scope': rule.scope };
  return h('input', { ...attributes, 'aria-label': `Select ${rule.value}` });
}

/** Returns the buttons that act on the selected pending rules. */
export function selectionActions() {
  const button = (/** @type {string} */ label, /** @type {string} */ action, look = 'act') =>
    h('button', { type: 'button', class: look, 'data-selection': action, 'data-key': action }, label);
  return (
    canAct() &&
    group(
      button('Select all', 'toggle'),
      button('Approve selected…', 'approve_all', 'act primary'),
      button('Reject selected…', 'reject_all'),
    )
  );
}

/** @param {string} action The value of a button's `data-selection`. */
function actOnSelection(action) {
  const boxes = [...document.querySelectorAll('input')].filter((box) => box.matches('.selection'));
  const chosen = boxes.filter(({ checked }) => checked);
  if (action === 'toggle') {
    // One preview has one scope, so the first selected row, or else the first row, decides.
    const scope = (chosen[0] ?? boxes[0])?.dataset.scope;
    const alike = boxes.filter((box) => box.dataset.scope === scope);
    const selects = alike.some(({ checked }) => !checked);
    for (const box of boxes) box.checked = selects && alike.includes(box);
  }
  if (action !== 'approve_all' && action !== 'reject_all') return;

  const ids = chosen.map(({ value }) => value);
  openDialog([{ label: 'Selected rules', request: { action, ids, scope: chosen[0]?.dataset.scope } }]);
}

/** @param {Subject} subject @param {string | null} [tenant] The scope that the page shows. */
export function subjectActions(subject, tenant = null) {
  const own = operator()?.tenant;
  if (!own) return null;
  const { kind, value } = subject;
  const scope = tenant ?? own;
  const home = tenantOf(scope) ?? own;
  const tenants = blockedTenants(subject, home).slice(0, TENANTS_MAX);
  const unblock = tenants.map((name, index) =>
    button(name === home ? 'Unblock' : `Unblock for ${name}`, waysToUnblock(subject, name), {
      primary: index === 0,
    }),
  );
  if (tenants.includes(home) || kind === 'producer' || kind === 'validator') return group(...unblock);

  return group(
    ...unblock,
    actionButton('Block', { action: 'deny', kind, value, scope, ttl_ms: HOUR_MS }),
    actionButton('Allow', { action: 'allow', kind, value, scope, ttl_ms: DAY_MS }),
  );
}

/** Returns the buttons that judge a finding. A verdict acts only in the tenant of its key. @param {Event} finding */
export function verdictActions({ id, tenant }) {
  if (tenant !== operator()?.tenant) return null;
  return group(
    actionButton('Confirm', { action: 'confirm_event', id }),
    actionButton('False positive', { action: 'false_positive_event', id }),
  );
}

/** Returns Resume for each kill switch, and Suspend unless the scope has one. @param {Rule[]} switches @param {string | null} [tenant] */
export function switchActions(switches, tenant = null) {
  const own = tenant ?? operator()?.tenant;
  return group(
    ...switches.map(({ scope }) =>
      actionButton(
        scope === own ? 'Resume automatic rules' : `Resume for ${scope === '*' ? 'everybody' : scope}`,
        { action: 'resume', scope },
        { primary: true },
      ),
    ),
    !switches.some(({ scope }) => scope === own || scope === '*') &&
      actionButton('Suspend automatic rules', { action: 'suspend', scope: own, ttl_ms: HOUR_MS }),
  );
}

document.addEventListener('click', ({ target }) => {
  const { act: ways, selection } = (target instanceof Element && target.closest('button')?.dataset) || {};
  if (selection) actOnSelection(selection);
  if (ways) openDialog(JSON.parse(ways));
  else if (ways === '') openSubjectForm();
});
