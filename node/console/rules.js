// The page Rules: the pending rules, and then the rules in force.

import { blockButton, switchActions } from './act.js';
import { ApiError } from './api.js';
import { completeness, failedPage, orReported, proven, switchNotice, valueOf, whenProven } from './badges.js';
import { h } from './dom.js';
import { filterBar, pager } from './filters.js';
import { number, plural } from './format.js';
import { card, empty, lead, pageHead, panel } from './parts.js';
import { bareAddress, href } from './routes.js';
import { pendingTable, rulesTable } from './ruletable.js';

/** @import { Field } from './filters.js' */
/** @import { PendingRuleList, Rule } from 'answers' */
/** @import { Result } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {Result<PendingRuleList> | ApiError | undefined} Pending */

/** A node finds the titles of 50 rules. */
const PAGE_ROWS = 50;
/** Above other content, three pending rules leave that content in sight. */
const FIRST_PENDING = 3;
/** A second operator sees a new pending rule within 5 s. */
const PENDING_MS = 5000;

/** @type {Field[]} */
const FIELDS = [
  ['search', 'Search', 'Address, reason, scope or list'],
  ['action', 'Rule', [['', 'any'], ...['deny', 'allow', 'quarantine'].map((name) => [name, name])]],
  [
    'origin',
    'Made by',
    [
      ['', 'any'],
      ['policy', 'a policy'],
      ['requested', 'an operator'],
      ['list', 'a list'],
      ['shared', 'partners'],
    ],
  ],
  ['policy', 'Policy', 'tenant/name'],
];

/** @param {View} view */
export function pendingSource(view) {
  return view.source(async (early) => (await view.chain()).pending(view.signal, early), PENDING_MS);
}

/** Returns the pending rules that need a person. The page of a shadow policy lists that policy's. @param {Pending} pending */
export function waiting(pending, search = '') {
  const matches = (/** @type {Rule} */ { value, reason, scope, list, title }) =>
    [value, reason, scope, list, title].join(' ').toLowerCase().includes(search.toLowerCase());
  const rules =
    valueOf(pending)?.pending_rules.filter(({ held, rule }) => held !== 'shadow' && matches(rule)) ?? [];
  // A colleague waits for the answer to a request, so requests come first.
  return rules.sort((a, b) => Number(!a.rule.by) - Number(!b.rule.by));
}

/** Returns nothing while no rule waits. @param {Pending} pending */
export function pendingCard(pending, from = 0, count = FIRST_PENDING, search = '') {
  if (!pending || (pending instanceof ApiError && pending.status === 403)) return null;
  const rules = waiting(pending, search);
  const more =
    count === FIRST_PENDING &&
    rules.length > count &&
    h('a', { href: '#/rules/pending' }, `See all ${number(rules.length)}`);
  return whenProven(
    pending,
    (_, result) =>
      rules.length > 0 &&
      panel(
        'Waiting for approval',
        [more, proven(result)],
        pendingTable(rules.slice(from, from + count), result.proof === 'verified'),
      ),
  );
}

/** @param {number} total */
export function inForce(total) {
  return `${total === 0 ? 'No rule is' : plural(total, 'rule is', 'rules are')} in force.`;
}

/** @param {View} view */
function allPending(view) {
  const pending = pendingSource(view);
  const from = Number(view.route.query.get('from')) || 0;
  const search = bareAddress(view.route.query.get('search') ?? '');
  return view.render(() => {
    if (pending.value instanceof ApiError) throw pending.value;
    const { length } = waiting(pending.value, search);
    return [
      lead(
        valueOf(pending.value)
          ? `${plural(length, 'rule waits', 'rules wait')} for approval${search && ' with this filter'}.`
          : 'Pending rules',
      ),
      filterBar(view.route, FIELDS.slice(0, 1)),
      pendingCard(pending.value, from, PAGE_ROWS, search),
      pager(view.route, from + PAGE_ROWS < length ? String(from + PAGE_ROWS) : null),
    ];
  });
}

/** @param {View} view */
export function rulesPage(view) {
  const { route, signal } = view;
  if (route.parts[0] === 'pending') return allPending(view);

  const filter = Object.fromEntries(FIELDS.map(([name]) => [name, route.query.get(name) || null]));
  filter.search &&= bareAddress(filter.search);
  const isFiltered = Object.values(filter).some(Boolean);
  const question = { ...filter, page_size: PAGE_ROWS, page_token: route.query.get('from') };
  const pending = pendingSource(view);
  const source = view.source(async (early) => (await view.chain()).rules(signal, question, early));

  const heading = (/** @type {number} */ total) =>
    isFiltered ? `${plural(total, 'rule matches', 'rules match')}.` : inForce(total);
  const none = () =>
    isFiltered
      ? empty(
          'No rule matches this filter.',
          'Remove a filter, or search for the subject at the top of the page.',
          filter.search && [
            ' For the name of an attack, ',
            h('a', { href: href(['events'], { title: filter.search, since: '30d' }) }, 'search the events'),
            '.',
          ],
        )
      : empty(
          'Nothing is blocked.',
          'A rule appears here when a ',
          h('a', { href: '#/policies' }, 'policy'),
          ' or an operator makes one.',
        );

  return view.render(() => {
    const [result, warning] = orReported(source);
    if (result instanceof ApiError && result.status !== 400) throw result;
    if (!(result instanceof ApiError) && result?.proof === 'failed') return failedPage(result.failure);
    const list = valueOf(result);
    return [
      warning,
      pageHead(
        lead(list ? heading(Number(list.total)) : 'Rules'),
        list && switchActions(list.kill_switches),
        blockButton(),
      ),
      list && switchNotice(list.kill_switches),
      route.query.size === 0 && pendingCard(pending.value),
      card(
        null,
        list &&
          pageHead(
            h('h2', {}, 'In force'),
            whenProven(result, (_, known) => proven(known)),
          ),
        filterBar(route, FIELDS, { inline: FIELDS.length }),
        whenProven(result, ({ rules, next_page_token }, known) => [
          rules.length > 0 ? rulesTable(rules) : none(),
          pager(route, next_page_token, completeness(known)),
        ]),
      ),
    ];
  });
}
