// The page Rules: the pending rules, and then the active rules.

import { blockButton, selectionActions, switchActions } from './act.js';
import { ApiError } from './api.js';
import {
  completeness,
  failedPage,
  loaded,
  orReported,
  proven,
  reportedPart,
  switchNotice,
  unlessProven,
  valueOf,
  whenProven,
} from './badges.js';
import { h } from './dom.js';
import { filterBar, pager } from './filters.js';
import { number, plural } from './format.js';
import { isSameRule } from './history.js';
import { card, empty, lead, note, pageHead, panel, refusalBox } from './parts.js';
import { bareAddress, guessSubject, href } from './routes.js';
import { listsTable, pendingTable, rulesTable } from './ruletable.js';

/** @import { Field } from './filters.js' */
/** @import { PendingRuleList, Rule, RuleList } from 'answers' */
/** @import { Result } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {Result<PendingRuleList> | ApiError | undefined} Pending */

/** A node finds the titles of 50 rules. */
const PAGE_ROWS = 50;
/** A search by title looks at the newest 1,000 rules, because the node reads an event for each. */
const TITLED_MAX = 1000;
/** Above other content, three pending rules leave that content in sight. */
const FIRST_PENDING = 3;
/** A second operator sees a new pending rule within 5 s. */
const PENDING_MS = 5000;

/** @type {Field[]} */
const FIELDS = [
  ['search', 'Search', 'Address, attack, reason or list'],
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
  ['list', 'List', 'any'],
];

/** @param {View} view */
export function pendingSource(view) {
  return view.source(async (early) => (await view.chain()).pending(view.signal, early), PENDING_MS);
}

/** Returns the pending rules that need a person. The page of a shadow policy lists that policy's. @param {Pending} pending */
export function waiting(pending, search = '') {
  const matches = (/** @type {Rule} */ { value, reason, scope, list, title, target }) =>
    [value, reason, scope, list, title, target].join(' ').toLowerCase().includes(search.toLowerCase());
  const rules =
    valueOf(pending)?.pending_rules.filter(({ held, rule }) => held !== 'shadow' && matches(rule)) ?? [];
  // A colleague waits for the answer to a request, so requests come first.
  return rules.sort((a, b) => Number(!a.rule.by) - Number(!b.rule.by));
}

/** Returns nothing while no rule waits. @param {Pending} pending */
export function pendingCard(
  pending,
  { from = 0, count = FIRST_PENDING, search = '', badge = unlessProven } = {},
) {
  if (!pending || (pending instanceof ApiError && pending.status === 403)) return null;
  const rules = waiting(pending, search);
  const more =
    count === FIRST_PENDING &&
    rules.length > 1 &&
    h('a', { href: '#/rules/pending' }, `See all ${number(rules.length)}`);
  return whenProven(pending, (_, result) => {
    const isProven = result.proof === 'verified';
    const isSelectable = isProven && count === PAGE_ROWS && rules.length > 1;
    return (
      rules.length > 0 &&
      panel(
        'Waiting for approval',
        [more, isSelectable && selectionActions(), badge(result)],
        pendingTable(rules.slice(from, from + count), isProven, isSelectable),
      )
    );
  });
}

/** @param {number} total */
export function activeCount(total) {
  return `${total === 0 ? 'No rule is' : plural(total, 'rule is', 'rules are')} active.`;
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
      pendingCard(pending.value, { from, count: PAGE_ROWS, search, badge: proven }),
      pager(view.route, from + PAGE_ROWS < length ? String(from + PAGE_ROWS) : null),
    ];
  });
}

/**
 * Asks for the rules whose attack has the searched text in its title. The state has no titles, so these have no proof.
 * @param {View} view @param {Record<string, string | null>} filter @returns {{value: RuleList | ApiError | undefined} | null}
 */
function titledSource(view, { search, ...rest }) {
  if (!search || guessSubject(search).certain || view.route.query.has('from')) return null;
  const query = { ...rest, title: search, newest: true, fold_lists: true, page_size: TITLED_MAX };
  return view.source(() => view.api.json('/v1/rules', query, view.signal));
}

/** @param {Rule[]} rules @param {boolean} isPartial */
function titledCard(rules, isPartial) {
  return panel(
    'Rules against such an attack',
    reportedPart(),
    rulesTable(rules.slice(0, PAGE_ROWS)),
    rules.length > PAGE_ROWS && note(`These are the newest ${PAGE_ROWS} of ${number(rules.length)}.`),
    isPartial && note(`The search by title covers the newest ${number(TITLED_MAX)} rules.`),
  );
}

/** @param {View} view */
export function rulesPage(view) {
  const { route, signal } = view;
  if (route.parts[0] === 'pending') return allPending(view);

  const filter = Object.fromEntries(FIELDS.map(([name]) => [name, route.query.get(name) || null]));
  filter.search &&= bareAddress(filter.search);
  const isFiltered = Object.values(filter).some(Boolean);
  // A search must show the entry that it finds.
  const fold_lists = !filter.search && !filter.list;
  const question = { ...filter, fold_lists, page_size: PAGE_ROWS, page_token: route.query.get('from') };
  const titled = titledSource(view, filter);
  const pending = pendingSource(view);
  const source = view.source(async (early) => (await view.chain()).rules(signal, question, early));

  const heading = (/** @type {number} */ total) =>
    isFiltered ? `${plural(total, 'rule matches', 'rules match')}.` : activeCount(total);
  const none = () =>
    isFiltered
      ? empty(
          'No rule matches this filter.',
          'Remove a filter, or search for the subject at the top of the page.',
          filter.search && [
            ' For attacks without a rule, ',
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
    const byTitle = loaded(titled?.value);
    const isListed = (/** @type {Rule} */ rule) => list?.rules.some((other) => isSameRule(other, rule));
    const further = byTitle?.rules.filter((rule) => !isListed(rule)) ?? [];
    return [
      warning,
      pageHead(
        lead(list ? heading(Number(list.total) + further.length) : 'Rules'),
        list && switchActions(list.kill_switches),
        blockButton(),
      ),
      list && switchNotice(list.kill_switches),
      route.query.size === 0 && pendingCard(pending.value),
      card(
        null,
        list &&
          pageHead(
            h('h2', {}, 'Active'),
            whenProven(result, (_, known) => proven(known)),
          ),
        filterBar(route, FIELDS, { inline: FIELDS.length }),
        whenProven(result, ({ rules, lists = [], next_page_token }, known) => [
          rules.length > 0 && rulesTable(rules),
          lists.length > 0 && !route.query.has('from') && listsTable(lists),
          rules.length + lists.length + further.length === 0 && (!titled || byTitle) && none(),
          pager(route, next_page_token, completeness(known)),
        ]),
      ),
      titled?.value instanceof ApiError && card('The search by title has failed', refusalBox(titled.value)),
      further.length > 0 && titledCard(further, Boolean(byTitle?.next_page_token)),
    ];
  });
}
