// The page of policies: their matches, and the rules that they propose. The node reports it without proof.

import { actionCell, reason, reportedList, scopeName } from './badges.js';
import { approveCommand, showPolicyCommand } from './commands.js';
import { clipped, h, isolated } from './dom.js';
import { clock, duration, msOf, number, plural } from './format.js';
import { card, lead, note, table, toned } from './parts.js';
import { subjectLink, tenantOf } from './routes.js';

/** @import { PendingRule, PendingRuleList, Policy, PolicyList } from 'answers' */
/** @import { View } from './view.js' */

/** A card shows ten pending rules. The command line has all of them. */
const PENDING_MAX = 10;
/** @type {Record<string, string>} */
const TONES = { shadow: 'warning', enabled: 'ok', disabled: 'neutral' };

/** @param {PendingRule[]} pending */
function pendingList(pending) {
  return (
    pending.length > 0 && [
      h(
        'ul',
        { class: 'alerts' },
        pending
          .slice(0, PENDING_MAX)
          .map(({ id, rule, held, expires_at }) =>
            h(
              'li',
              {},
              h(
                'p',
                {},
                held.startsWith('lift') && 'Lift ',
                actionCell(rule),
                ' ',
                subjectLink(rule.kind, rule.value, tenantOf(rule.scope), clipped),
                isolated(` for ${scopeName(rule.scope)}`),
                `, lasting ${duration(msOf(rule.expires_at) - msOf(rule.made_at))}`,
              ),
              note(
                reason(rule),
                ' (',
                isolated(held),
                `). The rule is pending until ${clock(expires_at, 'minutes')}.`,
              ),
              approveCommand(rule, held, id.slice(0, 16)),
            ),
          ),
      ),
      pending.length > PENDING_MAX &&
        note('These are the newest. ', h('code', {}, 'cybermesh rule list --pending'), ' lists all.'),
    ]
  );
}

/** @param {Policy} policy @param {PendingRule[]} pending */
function policyCard(
  { policy, revision, mode, since, reason: why, blocks, never_block, protected_subjects, quotas, clauses },
  pending,
) {
  const rows = clauses.map(({ name, action, count, within_ms, matches }) => [
    isolated(name),
    [
      isolated(action),
      within_ms ? ` after ${plural(Number(count), 'match', 'matches')} in ${duration(within_ms)}` : null,
    ],
    number(matches),
    number(pending.filter(({ rule: { cause } }) => cause?.clause === name).length),
  ]);
  return card(
    null,
    h('h2', {}, isolated(policy), ' ', h('span', { class: `chip ${TONES[mode] ?? 'neutral'}` }, mode)),
    blocks + quotas + never_block + protected_subjects > 0 &&
      h(
        'p',
        {},
        blocks > 0 && `The policy has made ${plural(blocks, 'rule')}. `,
        quotas > 0 && `The policy sets ${plural(quotas, 'quota')}. `,
        protected_subjects > 0 && `The policy protects ${plural(protected_subjects, 'subject')}. `,
        never_block > 0 && `The policy spares ${plural(never_block, 'subject')}.`,
      ),
    note(
      `Revision ${number(revision)}, since ${since === null ? 'the genesis' : clock(since)}`,
      why && [': ', isolated(why)],
    ),
    rows.length > 0 &&
      h(
        'div',
        { class: 'equal' },
        table(['Clause', 'Action', 'Matches of this revision', 'Pending rules'], rows),
      ),
    showPolicyCommand(policy),
    (mode === 'shadow' || pending.length > 0) &&
      h(
        'h3',
        {},
        mode === 'shadow'
          ? pending.length === 0
            ? 'The shadow has no pending rule'
            : `If enabled, it would have made ${plural(pending.length, 'rule')}`
          : 'Waiting for approval',
      ),
    pendingList(pending),
  );
}

/** @param {View} view */
export function policiesPage(view) {
  return view.run(async () => {
    const query = { tenant: view.route.query.get('tenant'), page_size: 1000 };
    /** @type {PolicyList} */
    const { policies } = await view.api.json('/v1/policies', query, view.signal);
    /** @type {PendingRuleList} */
    const { pending_rules: pending, next_page_token } = await view.api.json(
      '/v1/rules/pending',
      query,
      view.signal,
    );
    const [shadows, enabled] = ['shadow', 'enabled'].map((mode) =>
      policies.filter((policy) => policy.mode === mode),
    );
    const others = pending.filter(
      ({ rule: { cause } }) => !policies.some(({ policy }) => policy === cause?.policy),
    );
    const own = (/** @type {Policy} */ { policy }) =>
      pending.filter(({ rule: { cause } }) => cause?.policy === policy);
    const matches = (/** @type {Policy} */ { clauses }) =>
      clauses.reduce((sum, clause) => sum + clause.matches, 0);
    const busy = policies
      .filter((one) => one.mode !== 'shadow' && matches(one) + own(one).length > 0)
      .sort((a, b) => matches(b) - matches(a));
    const idle = policies.filter((one) => one.mode !== 'shadow' && !busy.includes(one));
    const cards = (/** @type {Policy[]} */ list) => list.map((one) => policyCard(one, own(one)));
    view.show(
      lead(
        [
          `${enabled.length === 0 ? 'No policy is' : plural(enabled.length, 'policy is', 'policies are')} enabled`,
          shadows.length > 0 && `, and ${plural(shadows.length, 'runs as a shadow', 'run as shadows')}`,
          '.',
        ],
        shadows.length > 0 &&
          h(
            'p',
            {},
            'A shadow only counts its matches and proposes rules, until administrators run ',
            h('code', {}, 'cybermesh policy enable'),
            '.',
          ),
        next_page_token &&
          note(
            toned(
              'warning',
              `The page counts only ${plural(pending.length, 'pending rule')}, but more exist.`,
            ),
          ),
        reportedList([
          h('code', {}, 'cybermesh policy show'),
          ' proves a policy with its conditions and matches.',
        ]),
      ),
      others.length > 0 && card('Other pending rules', pendingList(others)),
      cards([...shadows, ...busy]),
      idle.length > 0 &&
        h(
          'details',
          {},
          h(
            'summary',
            {},
            `${plural(idle.length, 'policy has', 'policies have')} no match: `,
            isolated(idle.map(({ policy }) => policy).join(', ')),
          ),
          h('div', { class: 'stack' }, cards(idle)),
        ),
    );
  });
}
