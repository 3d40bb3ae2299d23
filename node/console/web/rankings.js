// The rankings of the page Now. A graver attack ranks first, so that thousands of scans cannot push out one exploit.

import { loaded, partialNote, valueOf, whenLoaded } from './badges.js';
import { h, isolated, printable, svg } from './dom.js';
import { number } from './format.js';
import { networkName } from './listing.js';
import { card, empty, note, pill } from './parts.js';
import { href } from './routes.js';
import { askAbout, standingLink } from './standing.js';

/** @import { AgentList, Counts, Subject } from 'answers' */
/** @import { ApiError } from './api.js' */
/** @import { Content } from './dom.js' */
/** @import { Query, Result } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {Counts['groups'][number] & {severity: number, subject?: Subject | null}} Rank `events` counts from `severity` on. */
/** @typedef {Counts & {ranks: Rank[]}} Ranking */
/** @typedef {(group: string, query: Query) => Promise<Counts>} Count */
/** @typedef {{value: Ranking | ApiError | undefined}} Source */

/** Six rows of each ranking fit on the first screen. */
const RANKS_MAX = 6;
/** Two of them belong to the most frequent, so that single exploits cannot hide a flood of guessed passwords. */
const FREQUENT_RANKS = 2;
/** The classes of a ranking, by their lowest severity: all, medium and high. */
const CLASSES = [0, 3, 4];

/**
 * Counts each class by itself. The node finds severe events through its index, however many others came after them.
 * @param {Count} count @param {string} group @param {Query} [query] @returns {Promise<Ranking>}
 */
async function rank(count, group, query = {}) {
  const ask = (/** @type {number} */ severity) =>
    count(group, { ...query, findings: true, limit: RANKS_MAX, severity: severity || null });
  const all = await ask(0);
  /** @type {Rank[]} */
  let ranks = [];
  for (const severity of CLASSES) {
    const { groups } = severity === 0 ? all : await ask(severity);
    if (groups.length === 0) break;
    const milder = ranks.filter(({ key }) => !groups.some((graver) => graver.key === key));
    ranks = [...groups.map((graver) => ({ ...graver, severity })), ...milder];
  }

  const frequent = all.groups.slice(0, FREQUENT_RANKS).map(({ key }) => key);
  const others = ranks.filter(({ key }) => !frequent.includes(key)).slice(0, RANKS_MAX - frequent.length);
  return { ...all, ranks: ranks.filter((one) => frequent.includes(one.key) || others.includes(one)) };
}

/** @param {string} key `kind value` */
function subjectOf(key) {
  const [kind = '', ...rest] = key.split(' ');
  return { kind, subject: rest.join(' ') };
}

/** Adds whether each subject is blocked, as the node reports it. @param {View} view @param {Ranking} ranking */
async function withSubjects(view, ranking) {
  const ranks = ranking.ranks.map(async (one) => {
    const { kind, subject } = subjectOf(one.key);
    return { ...one, subject: await askAbout(view, kind, subject) };
  });
  return { ...ranking, ranks: await Promise.all(ranks) };
}

/** @param {{key: string, name: string, link: string, count: number, chips?: Content}[]} rows */
function rankingList(rows, hasBars = true) {
  const most = Math.max(...rows.map(({ count }) => count));
  const items = rows.map(({ key, name, link, count, chips }) =>
    h(
      'li',
      { 'data-key': key },
      h('a', { class: 'name', href: link, title: printable(name) }, isolated(name)),
      chips,
      h('b', {}, number(count)),
      hasBars &&
        svg(
          'svg',
          { 'aria-hidden': 'true' },
          svg('rect', { width: `${(100 * count) / most}%`, height: '100%' }),
        ),
    ),
  );
  return h('ol', { class: 'ranking' }, items);
}

/** Says which events a row counts. @param {Rank} rank */
function classChip({ severity }) {
  if (severity === 0) return null;
  return severity === 4 ? pill('warning', 'severe') : pill('neutral', 'medium');
}

/**
 * @param {string} title @param {Source} source @param {string} advice
 * @param {(rank: Rank) => {name: string, link: string, chip?: Content}} describe
 */
function rankingCard(title, source, advice, describe) {
  const rows = (/** @type {Rank[]} */ ranks) =>
    ranks.map((one) => {
      const { name, link, chip } = describe(one);
      return { key: one.key, name, link, count: one.events, chips: [classChip(one), chip] };
    });
  return card(
    title,
    whenLoaded(source.value, (ranking) => [
      ranking.ranks.length > 0 ? rankingList(rows(ranking.ranks)) : empty('None in this time.', advice),
      partialNote(ranking),
    ]),
  );
}

/** Each agent has its own row, and there is no sum and no common scale, so a lying agent changes no other figure. @param {AgentList | null | undefined} list */
export function droppedCard(list) {
  const rows = (list?.agents ?? []).map(({ path, last }) => ({
    key: path,
    name: path,
    link: href(['fleet', 'agents'], { filter: path }),
    count: last?.dropped_packets ?? 0,
  }));
  const most = rows.filter(({ count }) => count > 0).sort((a, b) => b.count - a.count);
  return (
    most.length > 0 &&
    card(
      'Dropped packets',
      rankingList(most.slice(0, RANKS_MAX), false),
      note('Since the start of each host, as its agent reports.'),
    )
  );
}

/**
 * Starts the counts, and returns the function that draws them.
 * @param {View} view @param {Count} count @param {(load: () => Promise<Ranking>) => Source} search
 */
export function rankings(view, count, search) {
  const [attacks, attackers, targets, countries, networks] = [
    () => rank(count, 'titles'),
    // Users and hosts are often victims. The kind `ip` includes the /64 of an IPv6 attacker.
    async () => withSubjects(view, await rank(count, 'subjects', { kind: 'ip' })),
    () => rank(count, 'targets'),
    () => rank(count, 'countries'),
    () => rank(count, 'networks'),
  ].map(search);

  /** @param {(filter: Record<string, string | null>) => string} search @param {Result<AgentList> | ApiError | undefined} agents */
  return (search, agents) => {
    const link = (/** @type {Rank} */ { severity }, /** @type {Record<string, string>} */ filter) =>
      search({ ...filter, severity: severity ? String(severity) : null });
    const first = [
      rankingCard('Top attacks', attacks, 'The title of an event names the attack.', (one) => ({
        name: one.key,
        link: link(one, { title: one.key }),
      })),
      rankingCard('Top attackers', attackers, 'Reported addresses appear here.', (one) => ({
        name: subjectOf(one.key).subject,
        link: link(one, { subject: subjectOf(one.key).subject }),
        chip: standingLink(one.subject, subjectOf(one.key).kind, subjectOf(one.key).subject),
      })),
      rankingCard('Top targets', targets, 'The label “target” names the victim.', (one) => ({
        name: one.key,
        link: link(one, { target: one.key }),
      })),
    ];

    // These cards need a gateway with --geo, or an agent with --nftables.
    const has = (/** @type {Source} */ source) => Boolean(loaded(source.value)?.ranks.length);
    const second = [
      has(networks) &&
        rankingCard('Top networks', networks, '', (one) => ({
          name: networkName({ ...one.newest?.event?.labels, geo_asn: one.key }),
          link: link(one, { label: `geo_asn=${one.key}` }),
        })),
      has(countries) &&
        rankingCard('Top countries', countries, '', (one) => ({
          name: one.key,
          link: link(one, { label: `geo_country=${one.key}` }),
        })),
      droppedCard(valueOf(agents)),
    ];
    return [
      h('div', { class: 'rankings', 'data-key': 'what' }, first),
      second.some(Boolean) && h('div', { class: 'rankings', 'data-key': 'where' }, second),
    ];
  };
}
