// The list of policies, and the page of one policy: its clauses, the rules that it proposes, and its text.

import { ApiError } from './api.js';
import { failedPage, loaded, valueOf, weakest, whenProven } from './badges.js';
import { h, isolated, quoted } from './dom.js';
import { filterBar, paged } from './filters.js';
import { clock, duration, number, plural } from './format.js';
import {
  card,
  empty,
  figure,
  lead,
  linkButton,
  loading,
  note,
  pageHead,
  panel,
  pill,
  table,
  tiles,
  toned,
} from './parts.js';
import { lookedUp } from './proof.js';
import { href } from './routes.js';
import { pendingTable, policyLink } from './ruletable.js';

/** @import { Clause, PendingRule, PendingRuleList, Policy, PolicyList } from 'answers' */
/** @import { Field } from './filters.js' */
/** @import { Tone } from './parts.js' */
/** @import { Route } from './routes.js' */
/** @import { Result } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {Result<PendingRuleList> | ApiError | undefined} Pending */
/** @typedef {Exclude<Result<PolicyList>, {proof: 'failed'}>} Policies */

/** Ten pending rules at a time leave the policy's text within reach. */
const PENDING_MAX = 10;
/** A shadow comes first, because it waits for a decision. @type {Record<string, Tone>} */
const TONES = { shadow: 'warning', enabled: 'ok', disabled: 'neutral' };
const MODES = Object.keys(TONES);
/** @type {Field[]} */
const FIELDS = [
  ['filter', 'Policy or clause', 'any'],
  ['mode', 'Mode', [['', 'any'], ...MODES.map((mode) => [mode, mode])]],
  ['tenant', 'Tenant', 'any'],
];

/** @param {Policy} policy */
function matches({ clauses }) {
  return clauses.reduce((sum, clause) => sum + clause.matches, 0);
}

/** Returns the pending rules of a policy, unless some are unknown. @param {Pending} pending @param {Policy} policy */
function pendingOf(pending, { policy }) {
  const list = valueOf(pending);
  if (!list || list.next_page_token) return undefined;
  return list.pending_rules.filter(({ rule }) => rule.cause?.policy === policy);
}

/** A page mixes two answers, so its badge is that of the weaker one. @param {Policies} result @param {Pending} pending */
function badge(result, pending) {
  const other = loaded(pending);
  if (other?.proof === 'failed') return lookedUp(other.failure);
  return weakest(result, other);
}

/** @param {Policy} policy */
function contents({ clauses, quotas, never_block, protected_subjects }) {
  const parts = [
    clauses.length > 0 && plural(clauses.length, 'clause'),
    quotas > 0 && plural(quotas, 'quota'),
    never_block > 0 && `spares ${plural(never_block, 'subject')}`,
    protected_subjects > 0 && `protects ${plural(protected_subjects, 'subject')}`,
  ];
  return parts.filter(Boolean).join(', ');
}

/** Lets the busy rows stand out. @param {number | null | undefined} count */
function tally(count) {
  return count ? h('strong', {}, number(count)) : h('span', { class: 'muted' }, number(count));
}

/** @param {Route} route @param {Policies} result @param {Pending} pending */
function listPage(route, result, pending) {
  const { policies } = result.value;
  const [shadows, enabled] = MODES.map((mode) => policies.filter((policy) => policy.mode === mode).length);
  const conclusion = [
    `${enabled === 0 ? 'No policy is' : plural(enabled, 'policy is', 'policies are')} enabled`,
    shadows > 0 ? `, and ${plural(shadows, 'runs as a shadow', 'run as shadows')}.` : '.',
  ];

  const text = route.query.get('filter')?.toLowerCase() ?? '';
  const found = policies
    .filter(({ mode }) => mode === (route.query.get('mode') ?? mode))
    .filter(({ policy, clauses }) =>
      [policy, ...clauses.map(({ name }) => name)].join(' ').toLowerCase().includes(text),
    )
    .sort((a, b) => MODES.indexOf(a.mode) - MODES.indexOf(b.mode) || matches(b) - matches(a));
  const [shown, links] = paged(route, found);
  const rows = shown.map((policy) => [
    policyLink(policy.policy),
    pill(TONES[policy.mode], policy.mode),
    ...[matches(policy), policy.blocks, pendingOf(pending, policy)?.length].map(tally),
    h('span', { class: 'muted' }, contents(policy)),
  ]);

  const nothing =
    policies.length > 0
      ? empty('No policy matches.', 'Remove a filter to see more.')
      : empty('Nothing is blocked automatically.', 'Ask your administrators to add a policy.');
  return [
    pageHead(
      lead(conclusion, note('Policies turn events into rules. A shadow only proposes them.')),
      badge(result, pending),
    ),
    card(
      null,
      filterBar(route, FIELDS),
      rows.length > 0
        ? table(['Policy', 'Mode', 'Matches', 'Rules made', 'Pending', 'Contents'], rows)
        : nothing,
      links,
    ),
  ];
}

/** @param {Policy} policy @param {Clause} clause @param {PendingRule[] | undefined} pending */
function clauseCells({ policy }, { name, action, count, within_ms, condition, matches, rules }, pending) {
  // The reason of a rule names its clause.
  const filtered = href(['rules'], { policy, search: `clause ${name}:` });
  return [
    [h('strong', {}, isolated(name)), note(h('code', {}, isolated(condition)))],
    [
      action,
      within_ms ? ` after ${plural(Number(count), 'match', 'matches')} in ${duration(within_ms)}` : null,
    ],
    tally(matches),
    rules ? h('a', { href: filtered }, plural(rules, 'rule')) : tally(rules),
    tally(pending?.filter(({ rule }) => rule.cause?.clause === name).length),
  ];
}

/** @param {Policy} policy @param {number | null} active @param {PendingRule[] | undefined} pending */
function effect({ mode }, active, pending) {
  const rules = (/** @type {number} */ count, noun = 'rule') =>
    count === 0 ? `no ${noun}` : plural(count, noun);
  if (mode === 'shadow')
    return ` runs as a shadow${pending ? `, and would make ${rules(pending.length)}` : ''}.`;
  return ` is ${mode}${active === null ? '' : `, and has ${rules(active, 'active rule')}`}.`;
}

/** Says why matches have made no rule. @param {Policy} policy */
function heldBack({ late, too_wide, too_many }) {
  const causes = [
    too_many > 0 && `${number(too_many)} only proposed, over the limit of blocks`,
    too_wide > 0 && `${number(too_wide)} only proposed, too wide`,
    late > 0 && `${number(late)} not made, decided too late`,
  ].filter(Boolean);
  return causes.length > 0 && note(toned('warning', `Rules held back: ${causes.join('; ')}.`));
}

/** @param {Route} route @param {Policy} policy @param {Pending} pending */
function pendingCard(route, policy, pending) {
  const isShadow = policy.mode === 'shadow';
  const own = pendingOf(pending, policy);
  if (!isShadow && (!pending || own?.length === 0)) return null;

  const title = isShadow ? 'If it were enabled' : 'Waiting for approval';
  if (!own) return card(title, whenProven(pending, loading));
  const [shown, links] = paged(route, own, PENDING_MAX);
  return card(
    title,
    shown.length > 0
      ? pendingTable(shown, loaded(pending)?.proof === 'verified')
      : empty('The shadow has no pending rule.', 'A rule appears here when enough events match a clause.'),
    links,
  );
}

/** @param {Route} route @param {Policies} result @param {Pending} pending */
function detailPage(route, result, pending) {
  const [policy] = result.value.policies;
  const back = linkButton('All policies', href(['policies']));
  if (!policy)
    return [pageHead(lead(['You can read no policy named ', quoted(route.parts.join('/')), '.']), back)];

  const { clauses, revision, since, reason, text } = policy;
  const own = pendingOf(pending, policy);
  const active = clauses.some(({ rules }) => rules !== null)
    ? clauses.reduce((sum, { rules }) => sum + Number(rules), 0)
    : null;
  const origin = [
    `Revision ${number(revision)}, since ${since ? clock(since, 'minutes') : 'the genesis'}`,
    reason && [': ', isolated(reason)],
  ];
  const lines = (text ?? '')
    .trimEnd()
    .split('\n')
    .map((line) => h('div', {}, line));
  return [
    pageHead(
      lead([quoted(policy.policy), effect(policy, active, own)], note(origin)),
      badge(result, pending),
      back,
    ),
    clauses.length > 0 && [
      tiles(
        figure('Matches', number(matches(policy)), 'in this revision'),
        figure('Rules made', number(policy.blocks), 'by all revisions'),
        figure(
          'Active',
          number(active),
          h('a', { href: href(['rules'], { policy: policy.policy }) }, 'Show the rules'),
        ),
        figure('Pending', number(own?.length), 'until approved'),
      ),
      card(
        'Clauses',
        table(
          ['Clause', 'Action', 'Matches', 'Active', 'Pending'],
          clauses.map((clause) => clauseCells(policy, clause, own)),
        ),
        heldBack(policy),
        note(
          'A clause counts only its active rules. Ended ones are among the ',
          h('a', { href: '#/cluster/audit' }, 'changes of rules'),
          '.',
        ),
      ),
    ],
    pendingCard(route, policy, pending),
    panel('Text', note(contents(policy)), h('div', { class: 'code' }, lines)),
  ];
}

/** @param {View} view */
export function policiesPage(view) {
  const { route, signal } = view;
  const policy = route.parts.join('/');
  const query = { tenant: policy ? null : route.query.get('tenant'), policy };
  const policies = view.source(async (early) =>
    (await view.chain()).prove('ListPolicies', '/v1/policies', { query, whole: true, early }, signal),
  );
  const pending = view.source(async (early) => (await view.chain()).pending(signal, early));

  return view.render(() => {
    const result = policies.value;
    if (result instanceof ApiError) throw result;
    if (!result) return [lead('Policies'), card(null, loading())];
    if (result.proof === 'failed') return failedPage(result.failure);
    return (query.policy ? detailPage : listPage)(route, result, pending.value);
  });
}
