// The outcome of a confirmed action: its state, its receipts, the subject's state afterwards, and the agents as they follow.

import { ApiError } from './api.js';
import { liveness, stillBlocking } from './coverage.js';
import { h, isolated, patch } from './dom.js';
import { msOf, number, plural, short } from './format.js';
import { frame, pause } from './local.js';
import { failedProof, folded, note, prose, toned } from './parts.js';
import { isSwitch } from './preview.js';
import { eventLink, href, tenantOf } from './routes.js';
import { blockedTenants, waysToUnblock } from './ways.js';

/** @import { Agent, Subject } from 'answers' */
/** @import { Chain } from './chain.js' */
/** @import { Content } from './dom.js' */
/** @import { Tone } from './parts.js' */
/** @import { Action, Preview, Step } from './preview.js' */

/** The dialog asks for new acknowledgements every second, and less often if their proof takes long. */
const FOLLOW_MS = 1000;
/** The dialog names the eight agents that are furthest behind. Fleet has all of them. */
const AGENTS_MAX = 8;
const APPLIED = ['event.applied', 'verdict.recorded'];
/** @type {Tone[]} */
const WORST_FIRST = ['failed', 'warning', 'neutral', 'ok'];

/** @type {Record<Action['state'], [Tone, string, string]>} */
export const STATES = {
  previewed: ['neutral', 'Not signed.', 'The confirmation has not reached your console process.'],
  sending: ['neutral', 'Signing and sending…', 'You can close this dialog. The action goes on.'],
  done: ['ok', 'Done.', 'Your console process has verified the receipt.'],
  pending: [
    'warning',
    'Waiting for a second operator.',
    'The pending change has no effect until another operator approves it on the page Now, within a day.',
  ],
  failed: ['failed', 'The action has failed.', ''],
  unknown: ['warning', 'The outcome is unknown.', 'The action may or may not take effect.'],
};

/** @param {Step} step @param {Action['state']} state */
function stepRow({ description, event, height, outcome, result }, state) {
  const isApplied = APPLIED.includes(outcome ?? '');
  const tone = isApplied ? 'ok' : outcome && state === 'failed' ? 'failed' : 'neutral';
  const waiting = state === 'failed' ? 'not signed' : 'no receipt yet';
  return h(
    'li',
    {},
    toned(tone),
    h(
      'div',
      {},
      h('span', { class: 'muted' }, 'Request: '),
      isolated(description.replace(/\b[\da-f]{64}\b/, (id) => short(id, 8))),
      result && (!isApplied || state === 'pending') && note(prose(result)),
    ),
    event && height ? eventLink(event, 'Receipt') : h('span', { class: 'muted' }, waiting),
  );
}

/** @param {Step[]} steps @param {Action['state']} state */
function stepList(steps, state) {
  const rows = steps.map((step) => stepRow(step, state));
  return h('ol', { class: 'act-rows', 'aria-label': 'Steps' }, rows);
}

/** Counts the applied steps, and folds them away. @param {Step[]} steps @param {Action['state']} state @returns {Content} */
function severalSteps(steps, state) {
  const applied = steps.filter(({ outcome }) => outcome === 'event.applied');
  const others = steps.filter((step) => !applied.includes(step) && (step.outcome || state === 'failed'));
  return [
    folded(
      `${number(applied.length)} of ${plural(steps.length, 'request')} applied`,
      stepList(applied, state),
    ),
    others.length > 0 && stepList(others, state),
  ];
}

/** @param {Action} action @returns {Content} */
export function outcomeOf({ state, open, isLost, preview, steps, error }) {
  const isResending = state === 'unknown' && open && !isLost;
  const [tone, title, meaning] = STATES[state];
  return [
    h(
      'div',
      { class: `notice ${tone}`, 'data-code': error?.code },
      h('p', {}, toned(tone, h('strong', {}, title)), ' ', meaning),
      isResending
        ? h(
            'p',
            {},
            'Your console process resends the same signed request until it expires, so it cannot act twice. ',
            h('a', { href: href(['cluster']) }, 'See whether the cluster decides'),
            '.',
          )
        : error && h('p', {}, prose(error.what), ' ', prose(error.remedy)),
    ),
    preview.effect === 'several' ? severalSteps(steps, state) : stepList(steps, state),
  ];
}

/** @param {Agent} agent @param {Preview} preview @param {number} height @returns {[Tone, string]} */
function progress(agent, { effect, kind, value }, height) {
  const { last, reachability } = agent;
  if (!last || last.height < height)
    return reachability === 'healthy' ? ['neutral', 'no report yet'] : ['failed', liveness(agent)];
  if (last.failures.some((failure) => !failure.value || failure.value === value))
    return ['failed', 'an output has failed'];
  if (msOf(last.paused_until) > Date.now()) return ['warning', 'paused'];

  if (last.failed > last.failures.length) return ['warning', 'has failures'];
  const isUnfit = (effect === 'deny' || effect === 'quarantine') && !last.kinds.includes(kind);
  return isUnfit ? ['warning', 'has no output for it'] : ['ok', 'up to date'];
}

/** @param {Agent[]} agents @param {Preview} preview @param {number} height */
function agentList(agents, preview, height) {
  if (agents.length === 0) return note('No agent is enrolled in this scope.');
  const rows = agents
    .map((agent) => ({ path: agent.path, state: progress(agent, preview, height) }))
    .sort((a, b) => WORST_FIRST.indexOf(a.state[0]) - WORST_FIRST.indexOf(b.state[0]));
  const followed = rows.filter(({ state }) => state[0] === 'ok').length;
  const items = rows
    .slice(0, AGENTS_MAX)
    .map(({ path, state: [tone, text] }) =>
      h('li', {}, toned(tone), isolated(path), h('span', { class: 'muted' }, text)),
    );
  return h(
    'section',
    { class: 'act-agents' },
    h(
      'h3',
      { id: 'act-followed' },
      `${number(followed)} of ${plural(rows.length, 'agent has', 'agents have')} followed`,
    ),
    h('progress', { max: rows.length, value: followed, 'aria-labelledby': 'act-followed' }),
    h('ul', { class: 'act-rows' }, items),
    rows.some(({ state }) => state[0] === 'neutral') &&
      note('An agent acts at once, but its signed report can take a minute.'),
    rows.length > AGENTS_MAX && h('a', { href: href(['fleet']) }, 'Show all agents'),
  );
}

/** Says what holds now, because another rule may still decide. @param {Subject} subject @param {Preview} preview @param {boolean} shouldPass */
function standing(subject, { scope }, shouldPass) {
  const tenant = tenantOf(scope) ?? blockedTenants(subject, scope)[0];
  if (!shouldPass || !blockedTenants(subject, tenant).includes(tenant))
    return h('p', { class: 'act-summary' }, 'Now ', isolated(subject.summary), '.');

  const ways = waysToUnblock(subject, tenant);
  return h(
    'div',
    { class: 'notice warning' },
    h('p', {}, toned('warning', h('strong', {}, 'Another rule still blocks it.')), ' ', prose(subject.why)),
    ways.length > 0 && h('button', { type: 'button', 'data-act': JSON.stringify(ways) }, 'Unblock that too'),
  );
}

/** Returns the height of the last step that has changed something. @param {Action} action */
export function heightOf({ steps }) {
  return Math.max(
    0,
    ...steps.map(({ outcome, height }) => (APPLIED.includes(outcome ?? '') ? (height ?? 0) : 0)),
  );
}

/**
 * Draws into `target` until `load` says that its content is final, or until `signal` aborts.
 * @param {HTMLElement} target @param {string} what @param {AbortSignal} signal
 * @param {(chain: Chain) => Promise<{content: Content, isFinal: boolean}>} load
 */
async function keepDrawing(target, what, signal, load) {
  const waiting = () => note(`Proving ${what}…`);
  patch(target, waiting());
  while (!signal.aborted) {
    const began = Date.now();
    try {
      if (!document.hidden) {
        const { content, isFinal } = await load(await frame.chain());
        patch(target, content ?? waiting());
        if (isFinal) return;
      }
    } catch (error) {
      patch(
        target,
        note(
          toned('warning', `The page cannot read ${what}. `),
          error instanceof ApiError && prose(error.meaning),
        ),
      );
      if (error instanceof ApiError && [401, 403].includes(error.status)) return;
    }
    await pause(FOLLOW_MS + Date.now() - began);
  }
}

/**
 * Returns the proven effect of a finished action. The subject needs all rules, so the agents do not wait for it.
 * @param {Action} action @param {boolean} shouldPass @param {AbortSignal} signal
 */
export function effectOf(action, shouldPass, signal) {
  const { preview } = action;
  const { kind, value, scope, ends, ttl_ms } = preview;
  const height = heightOf(action);
  const subjectPart = h('div', { class: 'act-part' });
  const agentsPart = h('div', { class: 'act-part' });

  if (!isSwitch(preview) && preview.effect !== 'several')
    keepDrawing(subjectPart, 'whether it is blocked now', signal, async (chain) => {
      const result = await chain.score(kind, value, scope === '*' ? null : scope, signal);
      if (result.proof === 'failed') return { content: failedProof(result.failure), isFinal: true };
      const isFinal = result.value.as_of.height >= height;
      return { content: isFinal ? standing(result.value, preview, shouldPass) : null, isFinal };
    });

  // No agent knows a pending rule or a verdict, so none reports on them.
  const endsNoRule = ends.every((rule) => rule.startsWith('pending'));
  const isUnseen = !ttl_ms && endsNoRule && (ends.length > 0 || preview.effect === 'verdict');
  if (!isUnseen)
    keepDrawing(agentsPart, 'which agents have followed', signal, async (chain) => {
      const result = await chain.agents(signal, { tenant: scope === '*' ? null : scope });
      if (result.proof === 'failed') return { content: failedProof(result.failure), isFinal: true };
      const { agents } = result.value;
      const isFinal = agents.every((agent) => progress(agent, preview, height)[0] === 'ok');
      const warning = shouldPass && stillBlocking(agents, [{ scope, height }]);
      return { content: [warning, agentList(agents, preview, height)], isFinal };
    });
  return [subjectPart, agentsPart];
}
