// Puts the preview of `cybermesh console` into words. Every value comes from that process, and none from a node's page.

import { scopeName } from './badges.js';
import { h, isolated, quoted } from './dom.js';
import { DAY_MS, HOUR_MS, MINUTE_MS, duration, number, plural } from './format.js';
import { facts, note, prose, toned } from './parts.js';

/** @import { Content } from './dom.js' */
/** @import { Request } from './ways.js' */
/**
 * @typedef {object} Preview
 * @property {Request['action']} action
 * @property {'deny' | 'allow' | 'quarantine' | 'lift' | 'suspend' | 'resume' | 'several' | 'verdict'} effect
 * @property {string} kind
 * @property {string} value
 * @property {string} scope
 * @property {string | null} addresses A decimal number of up to 39 digits.
 * @property {number | null} ttl_ms
 * @property {number | null} priority
 * @property {string | null} proposer
 * @property {string | null} proposed_reason
 * @property {Attack | null} attack
 * @property {Waiting[]} rules The pending rules of a request about several.
 * @property {{count: number, names: string[]} | null} agents
 * @property {string[]} ends
 * @property {string | null} risk
 * @property {string[]} warnings
 * @property {number} height
 */
/** @typedef {{title: string, target: string | null}} Attack */
/** @typedef {{id: string, effect: string, kind: string, value: string, ttl_ms: number, proposer: string, attack: Attack | null}} Waiting */
/** @typedef {{description: string, event?: string, height?: number, outcome?: string, result?: string}} Step */
/**
 * @typedef {object} Action
 * @property {string} id
 * @property {'previewed' | 'sending' | 'done' | 'pending' | 'failed' | 'unknown'} state
 * @property {boolean} open Whether the local process still works on the action.
 * @property {boolean} [isLost] Whether the page has failed to ask the local process.
 * @property {Preview} preview
 * @property {Step[]} steps
 * @property {{code: string, what: string, remedy: string}} [error]
 */

/** Six names fit on two lines. */
const NAMES_MAX = 6;
/** More addresses than IPv4 has are easier to read as a power of two. */
const BITS_IN_DIGITS_MAX = 32;
const VERBS = {
  deny: 'Block',
  allow: 'Allow',
  lift: 'Unblock',
  false_positive: 'Unblock',
  approve: 'Approve',
  approve_all: 'Approve',
  reject_all: 'Reject',
  suspend: 'Suspend',
  resume: 'Resume',
  confirm_event: 'Confirm',
  false_positive_event: 'Mark as false positive',
};
const APPROVED = {
  deny: 'blocking',
  allow: 'allowing',
  quarantine: 'the quarantine of',
  lift: 'ending the allow of',
};

/** @param {Pick<Request, 'action' | 'rule'>} request */
export function verbOf({ action, rule }) {
  return rule === 'allow' ? 'Stop allowing' : VERBS[action];
}

/** A verdict carries no reason. @param {Request} request */
export function needsReason({ action }) {
  return action !== 'confirm_event' && action !== 'false_positive_event';
}

/** @param {Preview} preview */
export function isSwitch({ effect }) {
  return effect === 'suspend' || effect === 'resume';
}

/** The subject is framed and never cut, because an attacker may have chosen it. @param {Preview} preview @returns {Content} */
export function headline(preview, verb = preview.action === 'lift' ? 'End the rule for' : verbOf(preview)) {
  const { action, effect, kind, value, addresses } = preview;
  if (effect === 'suspend' || effect === 'resume') return `${verb} automatic rules`;
  if (effect === 'several') return `${verb} ${plural(preview.rules.length, 'pending rule')}`;
  if (effect === 'verdict')
    return [`${verb}: the event about ${kind} `, h('code', { class: 'quoted' }, isolated(value))];
  const words = [verb, action === 'approve' && APPROVED[effect], !addresses && kind].filter(Boolean);
  return [words.join(' '), ' ', h('code', { class: 'quoted' }, isolated(value))];
}

/** Returns "36 hours" where `duration` would round. @param {number} ms */
export function lifetime(ms) {
  if (ms > DAY_MS && ms % DAY_MS === 0) return plural(ms / DAY_MS, 'day');
  if (ms % HOUR_MS === 0) return plural(ms / HOUR_MS, 'hour');
  return ms % MINUTE_MS === 0 ? plural(ms / MINUTE_MS, 'minute') : `about ${duration(ms)}`;
}

/** @param {Preview} preview */
function reach({ addresses, kind, value }) {
  if (!addresses) return kind === 'host' && value.startsWith('*.') ? 'all names below it' : `this ${kind}`;
  const bits = BigInt(addresses).toString(2).length - 1;
  if (bits <= BITS_IN_DIGITS_MAX) return plural(Number(addresses), 'address', 'addresses');
  return bits === 64 ? 'one IPv6 network (2^64 addresses)' : `2^${bits} addresses`;
}

/** @param {Preview} preview @returns {Content} */
function summary(preview) {
  const { action, effect, scope, ttl_ms } = preview;
  const what = h('strong', {}, reach(preview));
  const where = h('strong', {}, isolated(scope === '*' ? 'all tenants' : scopeName(scope)));
  const time = h('strong', {}, lifetime(ttl_ms ?? 0));
  if (effect === 'suspend')
    return [
      'Agents in ',
      where,
      ' ignore all automatic rules and deny lists for ',
      time,
      '. The rules of operators stay active.',
    ];
  if (effect === 'several')
    return action === 'approve_all'
      ? ['Makes each of these rules active in ', where, '.']
      : ['Ends each of these pending rules in ', where, ', and blocks nothing.'];
  if (effect === 'resume')
    return ['Ends the kill switch of ', where, ', so that automatic rules and deny lists block again.'];
  if (action === 'confirm_event') return 'Records that the detector was right. No rule changes.';
  if (effect === 'verdict')
    return preview.ends.length > 0
      ? 'Records that the detector was wrong, and ends the rules that rest on this event.'
      : 'Records that the detector was wrong. No rule rests on this event.';
  if (action === 'false_positive')
    return [
      'Ends the block of ',
      what,
      ' in ',
      where,
      ttl_ms ? [', allows it for ', time] : null,
      ', and marks its events as false positives.',
    ];
  if (effect === 'lift')
    return [`Ends the ${preview.ends.length > 1 ? 'rules' : 'rule'} for `, what, ' in ', where, '.'];
  return [
    { deny: 'Blocks ', allow: 'Allows ', quarantine: 'Quarantines ' }[effect],
    what,
    ' in ',
    where,
    ' for ',
    time,
    '.',
  ];
}

/** @param {Preview} preview @returns {Content} */
function agentNames({ agents }) {
  if (!agents) return 'unknown';
  if (agents.count === 0) return 'none';
  const names = agents.names.slice(0, NAMES_MAX);
  const more = agents.count > names.length && ` and ${number(agents.count - names.length)} more`;
  return [
    plural(agents.count, 'agent'),
    ': ',
    h('span', { class: 'muted' }, isolated(names.join(', ')), more),
  ];
}

/** @param {Attack} attack @returns {Content} */
function attackName({ title, target }) {
  return [quoted(title), target && [' on ', quoted(target)]];
}

/** Lists every rule that the confirmation covers. The subject is never cut. @param {Waiting[]} rules */
function ruleList(rules) {
  const items = rules.map(({ effect, kind, value, ttl_ms, proposer, attack }) =>
    h(
      'li',
      {},
      h('div', {}, attack ? attackName(attack) : ['Proposed by ', isolated(proposer)]),
      note(`${effect} ${kind} `, h('code', { class: 'quoted' }, isolated(value)), ` for ${lifetime(ttl_ms)}`),
    ),
  );
  return h('ol', { class: 'act-several', tabindex: 0, 'aria-label': 'Pending rules' }, items);
}

/** @param {Preview} preview @returns {Content} */
export function describe(preview) {
  const { attack, rules, ends, proposer, proposed_reason, priority, warnings } = preview;
  return [
    attack && h('p', { class: 'act-summary' }, attackName(attack)),
    h('p', { class: 'act-summary' }, summary(preview)),
    rules.length > 0 && ruleList(rules),
    facts([
      [
        'Ends',
        rules.length === 0 &&
          ends.length > 0 &&
          h(
            'ul',
            {},
            ends.map((rule) => h('li', {}, isolated(rule))),
          ),
      ],
      ['Proposed by', proposer && isolated(proposer)],
      ['Because', proposed_reason && h('q', {}, isolated(proposed_reason))],
      ['Agents', preview.effect !== 'verdict' && agentNames(preview)],
      ['Priority', !isSwitch(preview) && priority],
    ]),
    warnings.map((warning) => h('p', { class: 'act-warning' }, toned('warning'), prose(warning))),
    note(toned('ok'), 'This preview is proven on your own computer.'),
  ];
}
