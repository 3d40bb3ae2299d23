// The changes of rules and the audit logs, newest first. The node reports them without proof.
//
// Only the changes of rules name a rule's author, and tell an expiry from a lift, so the page begins with them.

import { ApiError } from './api.js';
import { actionCell, loaded, partialNote, reportedList, scopeName, whenLoaded } from './badges.js';
import { clipped, h, isolated } from './dom.js';
import { filterBar, pager } from './filters.js';
import { clock, number, plural, short } from './format.js';
import { card, empty, lead, note, nowrap, pageHead, segments, table, toned } from './parts.js';
import { lookedUp } from './proof.js';
import { blockLink, eventLink, guessSubject, href, subjectLink, tenantOf } from './routes.js';
import { policyLink } from './ruletable.js';
import { refusalSentence } from './view.js';

/** @import { Rule, RuleChange, RuleChangeList } from 'answers' */
/** @import { Content } from './dom.js' */
/** @import { Field } from './filters.js' */
/** @import { AuditLine, AuditLines, Lookup, Query } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {{count: number, next: string | null, draw: () => Content}} Part One page of a log. */

/** A page has 50 changes of rules, like the other lists. */
const CHANGES_MAX = 50;
/** Each choice with its text, its name for a line, and its query of the audit log. @type {[name: string, text: string, noun: string, query?: Query][]} */
const CHOICES = [
  ['', 'Changes of rules', 'change'],
  [
    'changes',
    'Changes on the chain',
    'change',
    { log: 'chain', kinds: 'governance,rule,verdict,agent,validator' },
  ],
  ['governance', 'Changes by administrators', 'change', { log: 'chain', kinds: 'governance' }],
  ['chain', 'All entries of the chain', 'line', { log: 'chain' }],
  ['logins', 'Logins at this node', 'login', { kinds: 'login' }],
  ['refused', 'Refusals by this node', 'refusal', { refused: true }],
  ['node', 'All lines of this node', 'line', {}],
];
const HASH = /\b([0-9a-f]{64})\b/;
const ANALYST = /^analyst ([0-9a-f]{64})$/;

/** Shortens the hashes of a text, and links them if they are ids of items. @param {string} text @param {boolean} areItems */
function withShortHashes(text, areItems) {
  const hash = (/** @type {string} */ hex) =>
    areItems ? eventLink(hex, short(hex, 8)) : h('span', { title: hex }, short(hex, 8));
  return h(
    'bdi',
    {},
    text.split(HASH).map((part, index) => (index % 2 ? hash(part) : part)),
  );
}

/** @param {AuditLine} line @param {Map<string, Lookup>} names @returns {Content[]} */
function chainCells({ kind, method, object, tenant, reason, height }, names) {
  const areItems = ['governance', 'verdict', 'fault'].includes(kind);
  const [subjectKind = '', ...value] = object.split(' ');
  const analyst = kind === 'verdict' && names.get(ANALYST.exec(reason)?.[1] ?? '');

  return [
    `${kind}: ${method.split('.').at(-1)}`.replaceAll('_', ' '),
    kind === 'rule'
      ? subjectLink(subjectKind, value.join(' '), tenantOf(tenant))
      : [kind === 'verdict' && 'event ', withShortHashes(object, areItems)],
    tenant,
    analyst ? ['by ', lookedUp(analyst)] : withShortHashes(reason, kind === 'governance'),
    blockLink(height),
  ];
}

/** @param {AuditLine} line @returns {Content[]} */
function nodeCells({ kind, principal, from, method, object, tenant, result, reason, count }) {
  return [
    [isolated(principal || 'unknown'), note(isolated(from))],
    [isolated(method || kind), !method.endsWith(object) && note(withShortHashes(object, false))],
    tenant,
    [toned(result === 'ok' ? 'ok' : 'failed', isolated(result)), reason && note(isolated(reason))],
    number(count),
  ];
}

/** @param {Rule} rule @param {Map<string, Lookup>} names @returns {Content} */
function maker({ by, cause, list, origin }, names) {
  if (cause) return nowrap('policy ', policyLink(cause.policy));
  return [by ? lookedUp(names.get(by) ?? short(by, 8)) : origin, list && note('list ', isolated(list))];
}

/** @param {RuleChange} changed @param {Map<string, Lookup>} names @returns {Content[]} */
function ruleCells({ rule, change, by, event, held, time }, names) {
  const words = [held && change === 'expired' ? 'expired unapproved' : change, by && [' by ', isolated(by)]];
  return [
    [
      rule.action === 'suspend'
        ? 'kill switch'
        : subjectLink(rule.kind, rule.value, tenantOf(rule.scope), clipped),
      note(isolated(scopeName(rule.scope))),
    ],
    event ? eventLink(event, words) : words,
    [held?.startsWith('lift') && 'lift of ', actionCell(rule)],
    maker(rule, names),
    isolated(rule.reason.replace(`policy ${rule.cause?.policy} `, '')),
    nowrap(clock(time)),
  ];
}

/** @param {View} view @returns {Promise<Part>} */
async function readRuleChanges({ api, chain, route: { query }, signal }) {
  const text = query.get('subject');
  const subject = text ? guessSubject(text) : null;
  const filter = {
    kind: subject?.kind,
    subject: subject?.value,
    page_size: CHANGES_MAX,
    page_token: query.get('from'),
  };
  /** @type {RuleChangeList} */
  const list = await api.json('/v1/rules/history', filter, signal);
  const { changes, next_page_token: next } = list;
  const names = await (
    await chain()
  ).names(
    changes.flatMap(({ rule }) => rule.by ?? []),
    signal,
  );

  const draw = () => [
    changes.length > 0 &&
      table(
        ['Subject', 'Change', 'Rule', 'Made by', 'Reason', 'Time'],
        changes.map((change) => ruleCells(change, names)),
      ),
    partialNote(list),
  ];
  return { count: changes.length, next, draw };
}

/** @param {View} view @param {Query} choice @returns {Promise<Part>} */
async function readLog({ api, chain, route: { query }, signal }, choice) {
  const filter = { ...choice, order: 'newest', principal: query.get('principal'), from: query.get('from') };
  /** @type {AuditLines} */
  const { lines, next, unreadable } = await api.json('/v1/audit', filter, signal);
  const analysts = lines.flatMap(
    ({ kind, reason }) => (kind === 'verdict' && ANALYST.exec(reason)?.[1]) || [],
  );
  const names = await (await chain()).names(analysts, signal);

  const [columns, cells] =
    choice.log === 'chain'
      ? [['Change', 'Object', 'Tenant', 'Details', 'Block', 'Time'], chainCells]
      : [['Principal', 'Request', 'Tenant', 'Result', 'Count', 'Time'], nodeCells];
  const draw = () => [
    unreadable > 0 && note(toned('failed', `The page leaves out ${plural(unreadable, 'damaged line')}.`)),
    lines.length > 0 &&
      table(
        columns,
        lines.map((line) => [...cells(line, names), nowrap(clock(line.at))]),
      ),
  ];
  return { count: lines.length, next: next === null ? null : String(next), draw };
}

/** Links the two pages of the tab Cluster. @param {boolean} isAudit */
export function clusterLinks(isAudit) {
  return segments('Part of the cluster', [
    ['Health', href(['cluster']), !isAudit],
    ['Audit log', href(['cluster', 'audit']), isAudit],
  ]);
}

/** @param {View} view */
export function auditPage(view) {
  const { route } = view;
  const [, , noun, choice] = CHOICES.find(([name]) => name === route.query.get('show')) ?? CHOICES[0];
  const log = view.source(() => (choice ? readLog(view, choice) : readRuleChanges(view)));
  /** @type {Field[]} */
  const fields = [
    choice ? ['principal', 'Principal', 'any, or key:grafana'] : ['subject', 'Subject', 'any'],
    ['show', 'Show', CHOICES.map(([name, label]) => [name, label])],
  ];

  return view.render(() => {
    const part = loaded(log.value);
    let heading = log.value instanceof ApiError ? refusalSentence(log.value) : 'Audit log';
    if (part) {
      const whole = part.next || route.query.has('from') ? 'This page of the log' : 'The log';
      heading = `${whole} has ${part.count === 0 ? `no such ${noun}` : plural(part.count, noun)}.`;
    }
    return [
      pageHead(lead(heading, note('Who changed what, newest first.')), reportedList(), clusterLinks(true)),
      card(
        null,
        filterBar(route, fields),
        whenLoaded(log.value, ({ count, next, draw }) => [
          count === 0 &&
            empty(
              'Nothing to show.',
              next ? 'Try the next page.' : 'Choose another log, or remove a filter.',
            ),
          draw(),
          pager(route, next),
        ]),
      ),
    ];
  });
}
