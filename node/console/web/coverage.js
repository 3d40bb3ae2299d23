// The card that says which agents block a subject, and the parts of an agent that other pages show too.

import { ApiError } from './api.js';
import { completeness, unlessProven, scopeName, valueOf, whenProven } from './badges.js';
import { shareBar } from './charts.js';
import { h, isolated, patch } from './dom.js';
import { clock, listed, number, plural } from './format.js';
import { ago, empty, note, panel, pill, table, toned } from './parts.js';
import { eventLink, href } from './routes.js';

/** @import { Acknowledgement, Agent, AgentList, OutputFailure, RuleChange } from 'answers' */
/** @import { Content } from './dom.js' */
/** @import { Tone } from './parts.js' */
/** @import { BoundAgent, Result } from './types.js' */
/** @import { View } from './view.js' */

/** The card shows the ten worst agents, and its filter finds the others. */
const ROWS_MAX = 10;
/** A warning names three agents, and counts the others. */
const NAMED_MAX = 3;
/** Agents acknowledge a new rule within seconds. */
const REFRESH_MS = 5000;
/** The states of an agent towards a subject, worst first. @type {Record<BoundAgent['state'], [Tone, remark: string]>} */
const STATES = {
  failed: ['failed', ''],
  silent: ['failed', 'since'],
  no_output: ['warning', 'No output takes this subject.'],
  uncertain: ['warning', 'The agent has not named all its failures.'],
  paused: ['warning', 'until'],
  pending: ['warning', 'The rule is not acknowledged yet.'],
  suspended: ['neutral', 'A kill switch suspends the rule.'],
  allowed: ['neutral', 'An allow rule wins.'],
  enforcing: ['ok', 'since'],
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
export function acknowledged({ last, enrolled_at }) {
  return last ? eventLink(last.id, ago(last.at)) : ['never', note('enrolled ', ago(enrolled_at))];
}

/** @param {Agent} agent */
export function outputs({ last }) {
  return last && isolated(last.outputs.join(', ') || 'none');
}

/** Says whether an agent reports, in the same word on every page. @param {Agent} agent @returns {string} */
export function liveness({ last, reachability }) {
  return last ? reachability : 'never reported';
}

/** @param {Pick<BoundAgent, 'agent' | 'state'>} bound */
function stateName({ agent, state }) {
  return state === 'silent' ? liveness(agent) : state.replace('_', ' ');
}

/** Warns of the agents whose last report is older than an unblock. @param {Agent[]} agents @param {{scope: string, height: number}[]} unblocks */
export function stillBlocking(agents, unblocks) {
  const late = agents.filter(({ path, last }) =>
    unblocks.some(
      ({ scope, height }) =>
        last && last.height < height && (scope === '*' || `${path}/`.startsWith(`${scope}/`)),
    ),
  );
  if (late.length === 0) return null;

  const names = late.slice(0, NAMED_MAX).map(({ path }) => path);
  if (late.length > NAMED_MAX) names.push(plural(late.length - NAMED_MAX, 'other'));
  return h(
    'div',
    { class: 'notice warning', 'data-key': 'late' },
    toned('warning', h('strong', {}, isolated(listed(names)), ' may still block it.')),
    h('p', {}, `${plural(late.length, 'agent has', 'agents have')} not acknowledged the change yet.`),
  );
}

/** Follows the agents if a block was lifted, and returns the function that draws the warning. @param {View} view @param {RuleChange[]} changes @param {string | null} tenant */
export function followLifts(view, changes, tenant) {
  const lifts = changes
    .filter(({ change, held, rule }) => change === 'lifted' && !held && rule.action !== 'allow')
    .map(({ rule, height }) => ({ scope: rule.scope, height }));
  if (lifts.length === 0) return undefined;

  const fleet = view.source(
    async (early) => (await view.chain()).agents(view.signal, { tenant }, early),
    REFRESH_MS,
  );
  return () => fleet.value && whenProven(fleet.value, ({ agents }) => stillBlocking(agents, lifts));
}

/** @param {BoundAgent} bound @returns {Content[]} */
function cells({ agent, rule, state, at, failure }) {
  const [tone, remark] = STATES[state];
  return [
    h('a', { href: href(['fleet', 'agents'], { filter: agent.path }) }, isolated(agent.path)),
    [
      pill(tone, stateName({ agent, state })),
      ' ',
      h('span', { class: 'note' }, failure ? failureText(failure) : [remark, at && ` ${clock(at)}`]),
    ],
    isolated(`${rule.action} ${rule.value} for ${scopeName(rule.scope)}`),
    acknowledged(agent),
    outputs(agent),
  ];
}

/** @param {Exclude<Result<AgentList>, {proof: 'failed'}>} result @param {string} filter */
function coverage(result, filter) {
  const { agents, next_page_token: hasMore } = result.value;
  const groups = Object.entries(STATES).flatMap(([state, [tone]]) => {
    const members = agents.flatMap((agent) =>
      agent.coverage?.state === state ? [{ ...agent.coverage, agent }] : [],
    );
    return [...new Set(members.map(stateName))].map((label) => {
      const named = members.filter((member) => stateName(member) === label);
      return { label, tone, members: named, count: named.length };
    });
  });
  const bound = groups.flatMap(({ members }) => members);
  const scope = completeness(result, 'rules and agents');
  if (bound.length === 0 && !hasMore)
    return empty(
      agents.length === 0 ? 'No agent is enrolled to block it.' : 'No rule tells an agent to block it.',
      scope,
    );

  const enforcing = bound.filter(({ state }) => state === 'enforcing').length;
  const verb = enforcing === 1 || bound.length === 1 ? 'blocks' : 'block';
  const unbound = agents.length - bound.length;
  const found = bound.filter(({ agent }) => agent.path.toLowerCase().includes(filter));
  return [
    h(
      'p',
      {},
      h(
        'strong',
        {},
        `${number(enforcing)} of ${hasMore ? 'the first ' : ''}${plural(bound.length, 'agent')} ${verb} it.`,
      ),
      unbound > 0 && ` ${plural(unbound, 'other has', 'others have')} no such rule.`,
    ),
    bound.length > 1 && shareBar(groups.toReversed()),
    (filter || bound.length > ROWS_MAX) &&
      h('label', {}, 'Find an agent', h('input', { autocomplete: 'off' })),
    table(['Agent', 'State', 'Rule', 'Acknowledged', 'Outputs'], found.slice(0, ROWS_MAX).map(cells)),
    note(
      found.length > ROWS_MAX && `These are the worst ${ROWS_MAX} of ${number(found.length)}. `,
      'This is what the agents have signed, not what their hosts do. ',
      scope,
    ),
  ];
}

/**
 * Returns a card that keeps itself current while the view is open.
 * @param {View} view @param {{kind: string, value: string, tenant: string | null}} subject @returns {Content}
 */
export function coverageCard(view, { kind, value, tenant }) {
  const frame = h('div', { class: 'coverage' });
  /** @type {Result<AgentList> | ApiError | undefined} */
  let shown;
  function draw(result = shown) {
    shown = result;
    const filter = frame.querySelector('input')?.value.trim().toLowerCase() ?? '';
    const badge = valueOf(result) && whenProven(result, (_, known) => unlessProven(known));
    patch(
      frame,
      panel(
        'Agents',
        badge,
        whenProven(result, (_, known) => coverage(known, filter)),
      ),
    );
  }

  frame.addEventListener('input', () => draw());
  draw();
  view.source(async (early) => {
    try {
      const chain = await view.chain();
      draw(
        await chain.agents(view.signal, { kind, subject: value, tenant }, (reported) => {
          draw(shown ?? reported);
          early(reported);
        }),
      );
    } catch (error) {
      if (error instanceof ApiError) draw(error);
      throw error;
    }
  }, REFRESH_MS);
  return frame;
}
