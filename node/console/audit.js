// The page of the audit logs, newest line first. The node reports the lines without proof.

import { reportedList } from './badges.js';
import { h, isolated } from './dom.js';
import { changed, filterForm } from './filters.js';
import { clock, number, plural, short } from './format.js';
import { card, lead, linkButton, note, nowrap, table, toned } from './parts.js';
import { lookedUp } from './proof.js';
import { blockLink, eventLink, subjectLink, tenantOf } from './routes.js';

/** @import { Content } from './dom.js' */
/** @import { AuditLine, AuditLines, Lookup, Query } from './types.js' */
/** @import { View } from './view.js' */

/** Each choice with its text, its name for a line, and its query. @type {[name: string, text: string, noun: string, query: Query][]} */
const CHOICES = [
  ['', 'Changes on the chain', 'change', { log: 'chain', kinds: 'governance,rule,verdict,agent,validator' }],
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
  // The entry names the origin of a rule, which must not pass for the author of its lift.
  const details = kind === 'rule' ? reason.replace(', by ', ', made by ') : reason;
  return [
    isolated(`${kind}: ${method.split('.').at(-1)}`.replaceAll('_', ' ')),
    kind === 'rule'
      ? subjectLink(subjectKind, value.join(' '), tenantOf(tenant))
      : [kind === 'verdict' && 'event ', withShortHashes(object, areItems)],
    tenant,
    analyst ? ['by ', lookedUp(analyst)] : withShortHashes(details, kind === 'governance'),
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

/** @param {View} view */
export function auditPage(view) {
  const { api, route, signal } = view;
  const from = route.query.get('from');
  const [, text, noun, query] = CHOICES.find(([name]) => name === route.query.get('show')) ?? CHOICES[0];
  return view.run(async () => {
    /** @type {AuditLines} */
    const { lines, next, unreadable } = await api.json(
      '/v1/audit',
      { ...query, order: 'newest', principal: route.query.get('principal'), from },
      signal,
    );
    const isChain = query.log === 'chain';
    const names = await (
      await view.chain()
    ).names(
      lines.flatMap(({ kind, reason }) => (kind === 'verdict' && ANALYST.exec(reason)?.[1]) || []),
      signal,
    );
    const columns = isChain
      ? ['Change', 'Object', 'Tenant', 'Details', 'Block']
      : ['Principal', 'Request', 'Tenant', 'Result', 'Count'];
    const rows = lines.map((line) => [
      nowrap(clock(Date.parse(line.at))),
      ...(isChain ? chainCells(line, names) : nodeCells(line)),
    ]);
    const part = from ? 'This part of the log' : next === null ? 'The log' : 'The newest part of the log';
    view.show(
      lead(
        `${part} has ${lines.length === 0 ? `no such ${noun}` : plural(lines.length, noun)}.`,
        unreadable > 0 && note(toned('failed', `The page leaves out ${plural(unreadable, 'damaged line')}.`)),
        reportedList(
          isChain
            ? [
                h('code', {}, 'cybermesh audit list'),
                ' proves these entries. The page of a subject says who changed its rules.',
              ]
            : [h('code', {}, 'cybermesh audit verify'), ' checks the log of each node.'],
        ),
      ),
      card(
        null,
        filterForm(
          route,
          [
            ['show', 'Show', CHOICES.map(([name, label]) => [name, label])],
            ['principal', 'Principal', 'any, or key:grafana'],
          ],
          'Filter',
        ),
      ),
      rows.length > 0 && card(text, table(['Time', ...columns], rows)),
      h(
        'div',
        { class: 'actions' },
        from && linkButton('Newest lines', changed(route, { from: null })),
        next !== null && linkButton('Older lines', changed(route, { from: String(next) })),
      ),
    );
  });
}
