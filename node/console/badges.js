// Says how far a value is proven, and renders the values that several pages of the console show.

import { clipped, h, isolated, patch } from './dom.js';
import { SEVERITIES, clock, listed, number, plural, relative, severityName, short } from './format.js';
import { failedProof, lead, mark, note, nowrap, tableAround, tableRow, toned } from './parts.js';
import { lookedUp } from './proof.js';
import { href, subjectLink, tenantOf } from './routes.js';

/** @import { Content } from './dom.js' */
/** @import { AsOf, Rule } from 'answers' */
/** @import { Failure, Result } from './types.js' */

/** An answer has the first 16 kill switches. */
const SWITCHES_MAX = 16;
/** An idle chain decides a block every 10 s, and `core.idle_block_ms` allows at most 60 s. An older decision is overdue. */
const DECISION_AGE_MS = 70_000;
export const ACTION_TONES = { deny: 'failed', quarantine: 'warning', allow: 'ok', suspend: 'warning' };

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
 * Returns the badge of a result.
 * @param {Exclude<Result<unknown>, {proof: 'failed'}>} result
 * @param {{past?: boolean}} [options] A `past` result shows its time of day, and all others show their age.
 */
export function proven(result, { past = false } = {}) {
  if (result.proof === 'unchecked') {
    return h(
      'div',
      { class: 'proven' },
      unchecked(result.reason === 'no-genesis' ? 'no genesis hash is pinned' : 'this console cannot verify'),
    );
  }
  const badge = h(
    'span',
    { class: 'badge ok', 'data-proof': 'verified', 'data-decided': past ? null : result.time_ms },
    mark(),
    `proven at height ${number(result.height)}, `,
    h('span', {}, clock(result.time_ms)),
  );
  if (!past) showAge(badge);
  return h('div', { class: 'proven' }, badge);
}

/** Returns the badge of a list or a count, which has no proof. @param {Content} [hint] */
export function reportedList(hint = 'Select an event to verify it.') {
  const badge = h(
    'span',
    { class: 'badge neutral', 'data-proof': 'unchecked' },
    'reported by the node, without proof',
  );
  return h('div', { class: 'proven' }, badge, hint && note(hint));
}

/** Says from when an answer is complete, if it does not cover its whole range. @param {{as_of: AsOf}} answer */
export function partialNote({ as_of: { complete_since } }) {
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
  return h('span', { class: tone && `chip ${tone}` }, severityName(id));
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
 * @param {{proof: string, reason?: string, value: {as_of: AsOf}}} result @param {'rules' | 'agents' | 'rules and agents'} [content]
 */
export function completeness({ proof, reason: cause, value: { as_of } }, content = 'rules') {
  if (cause === 'no-verifier') return `Without the verifier, the list of ${content} may be incomplete.`;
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
      note(
        count === SWITCHES_MAX && 'Further ones may stand. ',
        'The rules of operators stay in force. ',
        h('code', {}, 'cybermesh rule resume'),
        ' ends a switch.',
      ),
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

/** @param {Rule[]} rules */
export function rulesTable(rules) {
  const columns = ['Subject', 'Action', 'Scope', 'Priority', 'Until', 'Reason', 'Agents'];
  const rows = rules.map((rule) =>
    tableRow(
      columns,
      [
        rule.action === 'suspend'
          ? 'automatic rules and deny lists'
          : subjectLink(rule.kind, rule.value, tenantOf(rule.scope), clipped),
        actionCell(rule),
        isolated(scopeName(rule.scope)),
        number(rule.priority),
        [nowrap(clock(rule.expires_at, 'minutes')), note(relative(rule.expires_at))],
        [
          reason(rule),
          rule.title && note('Title of its event, reported by the node: ', isolated(rule.title)),
        ],
        (rule.action === 'deny' || rule.action === 'quarantine') &&
          h(
            'a',
            { href: href(['coverage', rule.kind, rule.value], { tenant: tenantOf(rule.scope) }) },
            'coverage',
          ),
      ],
      [rule.kind, rule.value, rule.scope, rule.action, rule.origin, rule.list].join(' '),
    ),
  );
  return tableAround(columns, h('tbody', {}, rows));
}
