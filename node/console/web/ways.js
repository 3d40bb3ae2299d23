// Finds the ways to unblock a subject. The first way frees the subject at once, and as little else as possible.

import { DAY_MS } from './format.js';
import { operator } from './local.js';
import { tenantOf } from './routes.js';

/** @import { Rule, Subject } from 'answers' */
/**
 * A typed request to `cybermesh console`.
 * @typedef {object} Request
 * @property {'deny' | 'allow' | 'lift' | 'false_positive' | 'approve' | 'approve_all' | 'reject_all' | 'suspend' | 'resume' | 'confirm_event' | 'false_positive_event'} action
 * @property {string} [kind]
 * @property {string} [value]
 * @property {string | null} [scope]
 * @property {string} [rule] The action of the rule to lift.
 * @property {string} [id] The pending rule to approve, or the event to judge.
 * @property {string[]} [ids] The pending rules to approve or to reject together.
 * @property {number} [ttl_ms]
 * @property {number} [allow_ms]
 * @property {number} [priority]
 */
/** @typedef {{label: string, hint?: string, verb?: string, request: Request}} Way `verb` replaces the usual name of the action. */

/** The priority of an operator's rule, and the highest one. A block wins against an `allow` of equal priority. */
const PRIORITY_DEFAULT = 500;
const PRIORITY_MAX = 1000;
/** The dialog offers to lift four rules. The table of rules has a button for each further one. */
const LIFTS_MAX = 4;

/** @param {Rule} rule @returns {Request} */
export function liftOf({ kind, value, scope, action }) {
  return { action: 'lift', kind, value, scope, rule: action };
}

/** Returns the rules that block a subject, strongest first. @param {Subject} subject */
function blocksOf({ rule, other_rules }) {
  return [...(rule ? [rule] : []), ...other_rules].filter(
    ({ action, scope, suspended_for }) => isBlock(action) && !suspended_for?.includes(scope),
  );
}

/** @param {string | undefined} action */
function isBlock(action) {
  return action === 'deny' || action === 'quarantine';
}

/** Returns the tenants in which a block wins, `home` first. @param {Subject} subject @param {string} home */
export function blockedTenants({ rule, agreeing, exceptions }, home) {
  const scopes = [
    ...(rule && isBlock(rule.action) ? [rule.scope, ...agreeing] : []),
    ...exceptions.filter(({ action }) => isBlock(action)).map(({ scope }) => scope),
  ];
  const isSpared = exceptions.some(({ scope, action }) => scope === home && !isBlock(action));
  const tenants = new Set(scopes.flatMap((scope) => tenantOf(scope) ?? (isSpared ? [] : home)));
  return [...tenants].sort((a, b) => Number(b === home) - Number(a === home));
}

/** Returns the `allow` that beats all `blocks`, if one can. @param {Subject | Rule} subject @param {Rule[]} blocks @param {string} scope @returns {Way[]} */
function exception({ kind, value }, blocks, scope) {
  const needed = Math.max(...blocks.map(({ priority }) => priority)) + 1;
  if (needed > PRIORITY_MAX) return [];
  const [{ list, value: blocked }] = blocks;
  const single = list ? `The entry in the list ${list} stays` : `The rule for ${blocked} stays`;
  const priority = needed > PRIORITY_DEFAULT ? needed : undefined;
  return [
    {
      label: `Allow only ${value}`,
      hint: `${blocks.length > 1 ? `Its ${blocks.length} rules stay` : single}, and can block it again when this time is over.`,
      request: { action: 'allow', kind, value, scope, ttl_ms: DAY_MS, priority },
    },
  ];
}

/** Returns the ways to end the block of one rule. @param {Rule} rule @param {Rule[]} [peers] The rules that the same lift ends. @returns {Way[]} */
export function waysToEnd(rule, peers = [rule]) {
  const { kind, value, scope } = rule;
  if (rule.list) return exception(rule, [rule], scope);
  const lift = {
    label: 'End the block',
    hint: 'New alerts can block it again at once.',
    request: liftOf(rule),
  };
  const canReturn = peers.some(({ cause }) => cause) && kind !== 'producer' && kind !== 'validator';
  const allow = (canReturn ? exception(rule, peers, scope) : []).map(({ request }) => ({
    label: 'Allow it for a while',
    hint: 'Also holds against new alerts. The rule stays, but the allow wins.',
    request,
  }));

  // A verdict acts only in the tenant of its key.
  const hasFindings = peers.some(({ cause, origin }) => cause && origin !== 'shared');
  if (!hasFindings || scope !== operator()?.tenant) return [lift, ...allow];
  const hint = 'Also refutes its events, which counts against the detector.';
  return [
    lift,
    ...allow,
    { label: 'False positive', hint, request: { action: 'false_positive', kind, value, scope } },
  ];
}

/** @param {Subject} subject @param {string} tenant @returns {Way[]} */
export function waysToUnblock(subject, tenant) {
  const blocks = blocksOf(subject)
    .filter(({ scope }) => (tenantOf(scope) ?? tenant) === tenant)
    // One lift for the tenant also ends the rules that its hosts have made for themselves.
    .map((rule) => (rule.origin === 'policy' ? { ...rule, scope: tenant } : rule));
  if (blocks.length === 0) return [];
  const liftable = blocks.filter(({ list }) => !list);
  const targets = [...new Map(liftable.map((rule) => [JSON.stringify(liftOf(rule)), rule])).values()];

  // A policy blocks an IPv6 attacker by its /64, which is one subscriber.
  const [first] = blocks;
  const isOwnRule = first.value === subject.value || (first.cause && first.value.endsWith('/64'));
  if (isOwnRule && first.scope !== '*' && targets.length === 1 && liftable.length === blocks.length)
    return waysToEnd(first, blocks);

  const sharesScope = first.scope !== '*' && blocks.every(({ scope }) => scope === first.scope);
  const lifts = targets.slice(0, LIFTS_MAX).map((rule) => ({
    label: `End the ${rule.action === 'deny' ? 'block' : rule.action} of ${rule.value}`,
    hint: `The whole rule ends for ${rule.scope === '*' ? 'everybody' : rule.scope}.`,
    request: liftOf(rule),
  }));
  return [...exception(subject, blocks, sharesScope ? first.scope : tenant), ...lifts];
}
