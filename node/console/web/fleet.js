// The page of sources, detectors and agents, with the worst first, and its summary for the page Now.

import { ApiError } from './api.js';
import {
  completeness,
  gaps,
  isOverdue,
  loaded,
  partialNote,
  valueOf,
  weakest,
  whenLoaded,
  whenProven,
} from './badges.js';
import { clipped, h } from './dom.js';
import { changed, filterBar, paged } from './filters.js';
import { listed, msOf, number, plural } from './format.js';
import { STATES, agents, detectors, readActivities, readAgents, readDetectors, sources } from './members.js';
import {
  card,
  empty,
  lead,
  linkButton,
  note,
  pageHead,
  panel,
  pill,
  segments,
  table,
  toned,
} from './parts.js';
import { rangeLinks, timeRange } from './range.js';
import { href } from './routes.js';
import { refusalAsValue } from './view.js';

/** @import { AgentList, DetectorList } from 'answers' */
/** @import { Content } from './dom.js' */
/** @import { Field } from './filters.js' */
/** @import { Activities, Member } from './members.js' */
/** @import { Range } from './range.js' */
/** @import { Route } from './routes.js' */
/** @import { Result, Trouble } from './types.js' */
/** @import { View } from './view.js' */
/** @template T @typedef {Result<T> | ApiError | undefined} Read */
/** @typedef {{noun: keyof typeof KINDS, result: Read<AgentList | DetectorList>, members: Member[], open: Member[]}} Group `open` needs a person. */

/** Sources and agents report less often than this. */
const REFRESH_MS = 15_000;
/** Beside the other kinds, a table has ten rows. */
const PREVIEW_MAX = 10;
/** The page Now names three members of a kind, and counts more. */
const NAMED_MAX = 3;
const WORST_FIRST = Object.keys(STATES);
const KINDS = {
  source: {
    title: 'Sources',
    columns: [
      'Source',
      'State',
      'Last report',
      'Read',
      'Events',
      'Filtered',
      'Refused',
      'Dropped',
      'Lag',
      'Detector',
    ],
    none: ['No source reports.', 'Start a gateway beside the logs of your detectors.'],
    remedy: 'Attacks may go unseen. Check the gateway and the input of each source that is not healthy.',
  },
  agent: {
    title: 'Agents',
    columns: [
      'Agent',
      'State',
      'Acknowledged',
      'Has rules up to',
      'Outputs',
      'Dropped packets',
      'Attributes',
    ],
    none: ['No agent is enrolled.', 'Agents enforce the rules. Ask your administrators for a ticket.'],
    remedy: 'Rules may go unenforced. Check the host of each agent that is not healthy.',
  },
  detector: {
    title: 'Detectors',
    columns: ['Detector', 'State', 'Last event', 'Events', 'Verdicts', 'Conduct', 'Quota', 'Tenant'],
    none: ['No detector is registered.', 'Ask your administrators to register a key.'],
    remedy: 'Findings may block nothing. Review the events of each doubted or quarantined detector.',
  },
};
/** @type {Field[]} */
const FIELDS = [
  ['filter', 'Name, attribute or output', 'any'],
  ['state', 'State', [['', 'any'], ...WORST_FIRST.map((state) => [state, state])]],
  ['tenant', 'Tenant', 'any'],
];

/**
 * @template {AgentList | DetectorList} T
 * @param {Group['noun']} noun @param {Read<T>} result @param {(list: T) => Member[]} membersOf @returns {Group}
 */
function group(noun, result, membersOf) {
  const list = valueOf(result);
  const members = list ? membersOf(list) : [];
  members.sort((a, b) => WORST_FIRST.indexOf(a.state) - WORST_FIRST.indexOf(b.state));
  // A detector also shows the state of its worst source, which must not count twice.
  const open = members.filter(({ state }) =>
    noun === 'detector' ? state === 'in quarantine' || state === 'doubted' : state !== 'healthy',
  );
  return { noun, result, members, open };
}

/** Says why a group may have troubles that the console cannot see. @param {Group} group @returns {Trouble | null} */
function blindSpot({ noun, result }) {
  const unknown = (/** @type {Trouble['tone']} */ tone, /** @type {string} */ cause) => ({
    tone,
    text: `The state of ${noun}s is unknown: ${cause}.`,
    href: href(['fleet', `${noun}s`]),
    isDoubt: true,
  });
  if (!result) return null;
  if (result instanceof ApiError)
    return result.status === 403
      ? unknown('neutral', 'your role cannot read it')
      : unknown('warning', 'the read has failed');
  if (result.proof === 'failed') return unknown('failed', 'the answer fails its proof');

  const {
    as_of: { withheld, tenants, all_tenants },
    next_page_token,
  } = result.value;
  const isWithheld = noun === 'source' && withheld.some((list) => list.startsWith('Sources'));
  if (isWithheld || (tenants.length === 0 && !all_tenants))
    return unknown('warning', 'the node withholds it');
  return next_page_token ? unknown('neutral', 'the console has read only the first ones') : null;
}

/** @param {Group} group */
function gapsOf({ noun, result }) {
  const list = valueOf(result);
  return list ? gaps(`${noun}s`, list.as_of, href(['fleet', `${noun}s`])) : [];
}

/** @param {View} view */
export async function readFleet(view) {
  const [keys, hosts] = await Promise.all([
    readDetectors(view).catch(refusalAsValue),
    readAgents(view).catch(refusalAsValue),
  ]);
  return { keys, hosts };
}

/**
 * Returns the members that need a person, and the parts of the fleet that are unknown.
 * @param {Awaited<ReturnType<typeof readFleet>>} fleet @returns {Trouble[]}
 */
export function troubles({ keys, hosts }) {
  const groups = [
    group('source', keys, sources),
    group('agent', hosts, agents),
    group('detector', keys, detectors),
  ];
  const known = groups.flatMap(({ noun, members, open }) => {
    const page = href(['fleet', `${noun}s`]);
    if (open.length <= NAMED_MAX)
      return open.map(({ name, state, problem }) => ({
        tone: STATES[state],
        text: `${KINDS[noun].columns[0]} ${name} ${state === 'never reported' ? 'has' : 'is'} ${state}. ${problem ?? ''}`.trim(),
        href: page,
      }));
    const states = [...new Set(open.map(({ state }) => state))];
    const phrases = states.map((state) => `${state === 'never reported' ? 'have' : 'are'} ${state}`);
    const text = `${number(open.length)} of ${plural(members.length, noun)} ${phrases.join(' or ')}.`;
    return [{ tone: STATES[states[0]], text, href: page }];
  });
  // Sources and detectors come from one answer.
  return [...known, ...groups.slice(0, 2).flatMap((kind) => blindSpot(kind) ?? gapsOf(kind))];
}

/** @param {Group[]} groups @returns {Content} */
function conclusion(groups) {
  const troubled = groups.filter(({ open }) => open.length > 0);
  if (troubled.length > 0) {
    const verb = troubled.flatMap(({ open }) => open).length === 1 ? 'needs' : 'need';
    return toned(
      'warning',
      `${listed(troubled.map(({ noun, open }) => plural(open.length, noun)))} ${verb} attention.`,
    );
  }

  const blind = groups.map(blindSpot).find(Boolean);
  if (blind) return toned(blind.tone, blind.text);
  if (groups.some(({ result }) => !result)) return 'Fleet';
  if (groups.some(({ result }) => isOverdue(msOf(valueOf(result)?.as_of.time))))
    return toned('warning', 'The node shows no recent state of the fleet.');

  const alive = groups.filter(({ noun, members }) => noun !== 'detector' && members.length > 0);
  if (alive.length === 0) return 'No source or agent reports yet.';
  const every = `Every ${listed(alive.map(({ noun }) => noun))}`;
  if (groups.some(({ result }) => loaded(result)?.proof !== 'verified'))
    return `${every} is healthy, as the node reports.`;
  return groups.flatMap(gapsOf).length > 0
    ? `${every} shown here is healthy.`
    : toned('ok', `${every} is healthy.`);
}

/** @param {Route} route @param {Activities} activities @param {Range} range */
function activityNotes(route, activities, range) {
  return [
    pageHead(
      note(
        `Events and verdicts ${range.label} are reported by the node. Conduct is the share of last week's rules that were not refuted.`,
      ),
      rangeLinks(route, range),
    ),
    partialNote(activities),
    !activities.verdicts_complete &&
      note(toned('warning', 'Only the newest 200 verdicts are counted. Choose a shorter range.')),
  ];
}

/** @param {Route} route @param {Group} group @param {boolean} isAlone @param {Content} footer */
function groupCard(route, { noun, result, members, open }, isAlone, footer) {
  const { title, columns, none, remedy } = KINDS[noun];
  if (!valueOf(result))
    return card(
      title,
      whenProven(result, () => null),
    );

  const text = route.query.get('filter')?.toLowerCase() ?? '';
  const found = members
    .filter(({ state }) => state === (route.query.get('state') ?? state))
    .filter(({ name, words }) => [name, ...words].some((word) => word.toLowerCase().includes(text)));
  const all = linkButton(
    `Show all ${plural(found.length, noun)}`,
    changed({ ...route, parts: [`${noun}s`] }, {}),
  );
  const [shown, links] = isAlone
    ? paged(route, found)
    : [found.slice(0, PREVIEW_MAX), found.length > PREVIEW_MAX && h('div', { class: 'actions' }, all)];
  const rows = shown.map(({ name, state, cells }) => [
    h('strong', {}, clipped(name)),
    pill(STATES[state], state),
    ...cells(),
  ]);

  const counts = WORST_FIRST.flatMap((state) => {
    const count = members.filter((member) => member.state === state).length;
    return count > 0 && state !== 'operator' ? `${number(count)} ${state}` : [];
  });
  const nothing =
    members.length === 0 ? empty(none[0], none[1]) : note(`No ${noun} matches. Remove a filter to see more.`);
  return whenProven(result, (list, known) =>
    panel(
      title,
      note(counts.join(' · ')),
      open.length > 0 && h('p', { class: 'notice warning' }, remedy),
      shown.map(({ name, problem }) => problem && note(h('strong', {}, clipped(name)), ': ', problem)),
      rows.length > 0 ? h('div', { class: 'members' }, table(columns, rows)) : nothing,
      links,
      list.next_page_token && note(toned('warning', `Further ${noun}s exist.`)),
      noun === 'agent' && note(completeness(known, 'agents'), ' Each agent reports its own dropped packets.'),
      noun === 'detector' && footer,
    ),
  );
}

/** @param {View} view */
export async function fleetPage(view) {
  const { route } = view;
  const range = timeRange(route.query);
  if (!range)
    return view.show(
      pageHead(lead('The time range is invalid.'), linkButton('Show the last 24 h', href(['fleet']))),
    );

  const keys = view.source((early) => readDetectors(view, early), REFRESH_MS);
  const hosts = view.source((early) => readAgents(view, early), REFRESH_MS);
  const activities = view.source((early) => readActivities(view, range, early), REFRESH_MS);
  const linked = { since: range.name, until: route.query.get('until') };
  const page = (/** @type {string[]} */ ...parts) => changed({ ...route, parts }, { from: null });

  return view.render(() => {
    const groups = [
      group('source', keys.value, sources),
      group('agent', hosts.value, agents),
      group('detector', keys.value, (list) => detectors(list, loaded(activities.value), linked)),
    ];
    const chosen = groups.find(({ noun }) => `${noun}s` === route.parts[0]);
    /** @type {[string, string, boolean][]} */
    const choices = groups.map((kind) => [KINDS[kind.noun].title, page(`${kind.noun}s`), kind === chosen]);
    const shown = chosen
      ? [chosen]
      : groups.toSorted((a, b) => Math.sign(b.open.length) - Math.sign(a.open.length));
    const footer = whenLoaded(activities.value, (counted) => activityNotes(route, counted, range));
    return [
      pageHead(
        lead(
          conclusion(groups),
          note('Sources read logs, detectors sign the findings, and agents enforce the rules.'),
          weakest(keys.value, hosts.value),
        ),
        segments('Part of the fleet', [['All', page(), !chosen], ...choices]),
      ),
      filterBar(route, FIELDS),
      ...shown.map((kind) => groupCard(route, kind, Boolean(chosen), footer)),
    ];
  });
}
