// The fleet of agents, and the coverage of one subject. Both pages show only proven rows.

import { completeness, failedPage, proven, scopeName, switchNotice } from './badges.js';
import { shareBar } from './charts.js';
import { clipped, h, isolated, quoted, replace } from './dom.js';
import { clock, msOf, number, plural } from './format.js';
import { card, lead, linkButton, note, nowrap, table, toned } from './parts.js';
import { eventLink, href, subjectLink, tenantOf } from './routes.js';

/** @import { Content } from './dom.js' */
/** @import { Tone } from './parts.js' */
/** @import { Acknowledgement, Agent, OutputFailure } from 'answers' */
/** @import { BoundAgent } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {{agent: Agent, state: string}} Entry */

/** A table shows 100 agents at a time, because a browser lays out thousands of rows only slowly. */
const ROWS_MAX = 100;
const FLEET_COLUMNS = ['Agent', 'State', 'Acknowledged', 'Enforced height', 'Outputs', 'Attributes'];
const COVERAGE_COLUMNS = ['Agent', 'State', 'Rule', 'Acknowledged', 'Outputs'];
/** The states of an agent, worst first. @type {Record<string, Tone>} */
const FLEET_TONES = {
  unreachable: 'failed',
  'with failures': 'failed',
  stale: 'warning',
  paused: 'warning',
  healthy: 'ok',
};
/** The states of an agent towards a subject, worst first. @type {Record<BoundAgent['state'], Tone>} */
const COVERAGE_TONES = {
  failed: 'failed',
  silent: 'failed',
  no_output: 'warning',
  uncertain: 'warning',
  paused: 'warning',
  pending: 'warning',
  suspended: 'neutral',
  allowed: 'neutral',
  enforcing: 'ok',
};

/** @param {OutputFailure} failure */
function failureText({ output, kind, value, reason }) {
  return isolated(`${output}${value && `, ${kind} ${value}`}: ${reason}`);
}

/** Lists the failures that an agent has named, and counts the others. @param {Acknowledgement} signed */
export function failures({ failed, failures: named }) {
  return (
    failed > 0 &&
    h(
      'ul',
      {},
      named.map((failure) => h('li', {}, failureText(failure))),
      failed > named.length && h('li', {}, `${plural(failed - named.length, 'failure')} without a name`),
    )
  );
}

/** Links the newest acknowledgement to its receipt. @param {Agent} agent @returns {Content} */
function acknowledged({ last, enrolled_at }) {
  return last ? eventLink(last.id, nowrap(clock(last.at))) : `never, enrolled at ${clock(enrolled_at)}`;
}

/** @param {Agent} agent */
function outputs({ last }) {
  return last && isolated(last.outputs.join(', ') || 'none');
}

/** @param {Agent} agent */
function attributes(agent) {
  return Object.entries(agent.attributes).map(([name, value]) => `${name}=${value}`);
}

/**
 * Returns the bar of the states, and the table of the agents with its filter. The worst state comes first.
 * @template {Entry} E
 * @param {View} view @param {E[]} entries @param {Record<string, Tone>} tones
 * @param {string[]} columns @param {(entry: E) => Content[]} cells
 */
function agentList(view, entries, tones, columns, cells) {
  const groups = Object.entries(tones)
    .map(([label, tone]) => {
      const members = entries.filter(({ state }) => state === label);
      return { label: label.replace('_', ' '), tone, members, count: members.length };
    })
    .filter(({ count }) => count > 0);
  const text = h('input', {
    value: view.route.query.get('filter'),
    placeholder: 'any',
    autocomplete: 'off',
    autocapitalize: 'off',
    spellcheck: 'false',
  });
  const state = h(
    'select',
    {},
    h('option', { value: '' }, 'any'),
    groups.map(({ label }) => h('option', {}, label)),
  );
  const [rows, status] = [h('div'), h('span', { class: 'muted', role: 'status' })];
  const [previous, next] = ['Previous', 'Next'].map((name) => h('button', { type: 'button' }, name));
  let first = 0;
  const show = (/** @type {number} */ from) => {
    const wanted = text.value.trim().toLowerCase();
    const fits = (/** @type {E} */ { agent }) =>
      [agent.path, ...attributes(agent), ...(agent.last?.outputs ?? [])].some((part) =>
        part.toLowerCase().includes(wanted),
      );
    const found = groups.flatMap(({ label, members }) =>
      state.value === '' || state.value === label ? members.filter(fits) : [],
    );
    const shown = found.slice((first = from), from + ROWS_MAX);
    const isLong = found.length > ROWS_MAX;
    replace(rows, shown.length > 0 && table(columns, shown.map(cells)));
    replace(
      status,
      found.length === 0
        ? 'No agent matches.'
        : `${isLong ? `${number(from + 1)} to ${number(from + shown.length)} of ` : ''}${plural(found.length, 'agent')}`,
    );
    previous.hidden = next.hidden = !isLong;
    previous.disabled = from === 0;
    next.disabled = from + ROWS_MAX >= found.length;
  };
  // A disabled button loses the focus.
  const turn = (
    /** @type {HTMLButtonElement} */ button,
    /** @type {HTMLButtonElement} */ other,
    /** @type {number} */ step,
  ) =>
    button.addEventListener('click', () => {
      show(first + step);
      if (button.disabled) other.focus();
    });
  turn(previous, next, -ROWS_MAX);
  turn(next, previous, ROWS_MAX);
  for (const field of [text, state]) field.addEventListener('input', () => show(0));
  show(0);
  return [
    card(null, shareBar(groups.toReversed())),
    card(
      null,
      h(
        'div',
        { class: 'fields', role: 'group', 'aria-label': 'Filters' },
        h('label', { class: 'wide' }, 'Path, attribute or output', text),
        h('label', {}, 'State', state),
      ),
      h('div', { class: 'actions' }, previous, next, status),
      rows,
    ),
  ];
}

/** @param {Agent} agent @param {number} nowMs The time of the proven block. */
function fleetState({ reachability, last }, nowMs) {
  if (reachability !== 'healthy' || !last) return reachability;
  if (msOf(last.paused_until) > nowMs) return 'paused';
  return last.failed > 0 ? 'with failures' : reachability;
}

/** @param {Entry} entry @param {number} nowMs @returns {Content[]} */
function fleetCells({ agent, state }, nowMs) {
  const { path, reachability, last } = agent;
  return [
    h('strong', {}, isolated(path)),
    [
      nowrap(toned(FLEET_TONES[state], reachability, state !== reachability && `, ${state}`)),
      last && msOf(last.paused_until) > nowMs && note(`The pause ends at ${clock(last.paused_until)}.`),
      last &&
        last.failed > 0 &&
        h('details', {}, h('summary', {}, plural(last.failed, 'failure')), failures(last)),
    ],
    acknowledged(agent),
    last && number(last.height),
    outputs(agent),
    attributes(agent).map((pair) => h('div', { class: 'mono' }, clipped(pair))),
  ];
}

/** @param {View} view */
export function agentsPage(view) {
  return view.run(async () => {
    const result = await (await view.chain()).agents(view.signal);
    if (result.proof === 'failed') return view.show(failedPage(result.failure));
    const nowMs = Number(result.time_ms);
    const entries = result.value.agents.map((agent) => ({ agent, state: fleetState(agent, nowMs) }));
    const total = entries.length;
    const open = entries.filter(({ state }) => state !== 'healthy').length;
    if (total === 0) {
      const hint = ['An administrator makes a ticket with ', h('code', {}, 'cybermesh agent ticket'), '. '];
      return view.show(
        lead('No agent is enrolled.', h('p', {}, hint, completeness(result, 'agents')), proven(result)),
      );
    }
    const conclusion =
      open > 0
        ? toned(
            'warning',
            `${number(open)} of ${plural(total, 'agent')} ${open === 1 ? 'needs' : 'need'} attention.`,
          )
        : toned(
            'ok',
            total === 1 ? 'The only agent is healthy.' : `All ${number(total)} agents are healthy.`,
          );
    view.show(
      lead(
        conclusion,
        h('p', {}, completeness(result, 'agents'), ' Select an acknowledgement to verify its receipt.'),
        proven(result),
      ),
      agentList(view, entries, FLEET_TONES, FLEET_COLUMNS, (entry) => fleetCells(entry, nowMs)),
    );
  });
}

/** @param {BoundAgent} bound @returns {Content} */
function coverageState({ agent, state, at, failure }) {
  const time = { enforcing: 'since', silent: 'since', paused: 'until' }[/** @type {string} */ (state)];
  const remark = {
    pending: 'The agent has not acknowledged the rule yet.',
    uncertain: `The agent has ${plural(agent.last?.failed ?? 0, 'failure')}, and has not named all of them.`,
    no_output: 'No output of the agent takes this subject.',
    allowed: 'An allow rule wins.',
    suspended: 'A kill switch suspends the rule.',
  }[/** @type {string} */ (state)];
  return [
    nowrap(toned(COVERAGE_TONES[state], state.replace('_', ' ')), time && ` ${time} ${clock(at)}`),
    failure ? note(failureText(failure)) : remark && note(remark),
  ];
}

/** @param {BoundAgent} bound @returns {Content[]} */
function coverageCells(bound) {
  const { agent, rule } = bound;
  return [
    h('a', { href: href(['agents'], { filter: agent.path }) }, isolated(agent.path)),
    coverageState(bound),
    [
      `${rule.action} `,
      subjectLink(rule.kind, rule.value, tenantOf(rule.scope), clipped),
      note(isolated(`for ${scopeName(rule.scope)}`)),
    ],
    acknowledged(agent),
    outputs(agent),
  ];
}

/** @param {string[]} subject @param {BoundAgent[]} bound @returns {Content} */
function coverageConclusion([kind, value], bound) {
  if (bound.length === 0) return ['No rule tells an agent to block ', kind, ' ', quoted(value), '.'];
  const having = (/** @type {Tone} */ tone) =>
    bound.filter(({ state }) => COVERAGE_TONES[state] === tone).length;
  /** @type {Tone[]} */
  const worstFirst = ['failed', 'warning', 'neutral'];
  const enforcing = having('ok');
  return toned(
    worstFirst.find(having) ?? 'ok',
    `${number(enforcing)} of ${plural(bound.length, 'agent')} ${enforcing === 1 || bound.length === 1 ? 'blocks' : 'block'} ${kind} `,
    quoted(value),
    '.',
  );
}

/** @param {View} view */
export function coveragePage(view) {
  // A prefix may arrive with its slash unescaped.
  const [kind = '', ...rest] = view.route.parts;
  const tenant = view.route.query.get('tenant');
  return view.run(async () => {
    const result = await (await view.chain()).agents(view.signal, { kind, subject: rest.join('/'), tenant });
    if (result.proof === 'failed') return view.show(failedPage(result.failure));
    const { agents, kill_switches: switches, subject: named } = result.value;
    const bound = agents.flatMap((agent) => (agent.coverage ? [{ ...agent.coverage, agent }] : []));
    const unbound = agents.length - bound.length;
    const subject = [named?.kind ?? kind, named?.value ?? ''];
    view.show(
      lead(
        coverageConclusion(subject, bound),
        h(
          'p',
          {},
          'Coverage shows what the agents have signed, not what their hosts do. ',
          unbound > 0 &&
            `${plural(unbound, 'agent has', 'agents have')} no blocking rule about this subject. `,
          completeness(result, 'rules and agents'),
        ),
        proven(result),
      ),
      switchNotice(switches, ' about this subject'),
      bound.length > 0 && agentList(view, bound, COVERAGE_TONES, COVERAGE_COLUMNS, coverageCells),
      h(
        'div',
        { class: 'actions' },
        linkButton('Show the score and the rules', href(['subject', ...subject], { tenant })),
        tenant && linkButton('Show all tenants', href(['coverage', ...subject])),
      ),
    );
  });
}
