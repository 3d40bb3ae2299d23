// The health of the cluster: its page, and its summary for the page Now.
//
// A lying node writes the texts of its checks, so the page quotes them, and leaves out the commands that they suggest.

import { ApiError, nodeSays, withoutCommands } from './api.js';
import { auditPage, clusterLinks } from './audit.js';
import {
  failedPage,
  isOverdue,
  loaded,
  proven,
  reportedPart,
  valueOf,
  whenLoaded,
  whenProven,
} from './badges.js';
import { barChart, ring } from './charts.js';
import { h, isolated } from './dom.js';
import { MINUTE_MS, clock, duration, listed, now, number, plural, sentence } from './format.js';
import {
  ago,
  card,
  empty,
  figure,
  folded,
  lead,
  linkButton,
  loading,
  note,
  nowrap,
  pageHead,
  panel,
  refusalBox,
  table,
  toned,
} from './parts.js';
import { blockLink, href } from './routes.js';
import { epochsTable, validatorsTable } from './validators.js';
import { refusalAsValue, refusalSentence } from './view.js';

/** @import { Point } from './charts.js' */
/** @import { Tone } from './parts.js' */
/** @import { Check, Health, History, Result, Trouble, Validators } from './types.js' */
/** @import { View } from './view.js' */
/** @typedef {{validators: Result<Validators> | ApiError, health: Health | ApiError}} Cluster */

/** Each request adds a line to the node's audit log, so a page asks about the health only every 2 s. */
const REFRESH_MS = 2000;
/** The cluster counts as stalled if an item has waited for 30 s and no event is decided. */
const STALL_MS = 30_000;
/** The chart of the load spans at least ten minutes, so that its first bars are narrow. */
const LOAD_SPAN_MS = 10 * MINUTE_MS;
/** The page Now shows at most 16 checks, so that a lying node cannot bury the other troubles. */
const CHECKS_MAX = 16;
/** The page Now has lines of its own for these checks. */
const SHOWN_WITH_PROOF = /^(peer |agents$|sources$|source )/;
/** By default, an event counts as late after five minutes. */
const AHEAD_MS = 5 * MINUTE_MS;

/** @param {View} view @returns {Promise<Cluster>} */
async function readCluster({ api, chain, signal }) {
  const [validators, health] = await Promise.all([
    chain()
      .then((one) => one.validators(signal))
      .catch(refusalAsValue),
    api.json('/v1/health', {}, signal).catch(refusalAsValue),
  ]);
  return { validators, health };
}

/** @param {Cluster} cluster @returns {[Tone, conclusion: string, reason: string]} */
function conclusion({ validators: result, health }) {
  if (result instanceof ApiError)
    return ['failed', `The state of the cluster is unknown. ${refusalSentence(result)}`, ''];
  if (result.proof === 'failed') return ['failed', 'The list of validators fails its proof.', ''];

  const ahead = Number(result.time_ms) - now();
  if (ahead > AHEAD_MS) {
    const cause = `It is ${duration(ahead)} ahead of this computer's clock. The runbook ChainAhead has the way back.`;
    return ['failed', "The chain's time is ahead, so new attackers are not blocked.", cause];
  }

  const { validators, quorum, present, newest_age_ms } = result.value;
  if (present === null && newest_age_ms !== null) {
    const cause = `The newest heartbeat is ${duration(newest_age_ms)} old. The node repeats old heartbeats, or a clock is wrong.`;
    return ['warning', 'The state of the cluster is unknown.', cause];
  }

  const count = `${number(present)} of ${plural(validators.length, 'validator')} ${present === 1 ? 'is' : 'are'} online, and the quorum is ${quorum}.`;
  if (present !== null && present < quorum)
    return ['failed', 'No quorum: nothing is being decided.', `${count} New events wait.`];
  const load = loaded(health)?.current;
  if (Number(load?.oldest_waiting_ms) > STALL_MS && !load?.events_per_s)
    return ['failed', 'Events are waiting, but none is being decided.', count];
  // Heartbeats show that validators run, but only a decision shows that they vote.
  if (isOverdue(Number(result.time_ms))) {
    const cause = `Its newest decision is from ${clock(result.time_ms)}. The chain has stopped, the node is behind, or a clock is wrong.`;
    return ['warning', 'The node shows no recent decision.', cause];
  }
  if (present === null)
    return [
      'neutral',
      'The cluster decides, but your role cannot see which nodes are online.',
      'Heartbeats need the permission node.',
    ];
  if (present === quorum) return ['warning', 'Working, but one more failure stops decisions.', count];

  const reserve = `${count} The cluster tolerates ${plural(present - quorum, 'failure')}.`;
  const missing = validators.length - present;
  if (missing > 0)
    return ['warning', `Working, but ${plural(missing, 'validator is', 'validators are')} missing.`, reserve];
  if (isForbidden(health))
    return ['neutral', "All validators are online. Your role cannot read the node's checks.", reserve];
  if (health instanceof ApiError) return ['warning', "Working, but the node's checks are unknown.", reserve];
  const failed = health.checks.filter(({ state }) => state === 'failed').length;
  if (failed > 0)
    return ['warning', `Working, but ${plural(failed, 'check has', 'checks have')} failed.`, reserve];
  return ['ok', 'The cluster is healthy.', reserve];
}

/** @param {unknown} answer */
function isForbidden(answer) {
  return answer instanceof ApiError && answer.status === 403;
}

/** Returns a sentence that names the missing validators, or an empty text. @param {Cluster} cluster */
function absence({ validators }) {
  const names =
    valueOf(validators)?.validators.flatMap(({ name, present }) => (present === false ? [name] : [])) ?? [];
  return names.length > 0 ? `${listed(names)} ${names.length === 1 ? 'is' : 'are'} missing. ` : '';
}

/** Returns nothing only if the cluster is known to be healthy. @param {View} view @returns {Promise<Trouble[]>} */
export async function troubles(view) {
  const cluster = await readCluster(view);
  const [tone, text] = conclusion(cluster);
  const own = { tone, text: absence(cluster) + text.replace(/^Working/, 'The cluster works') };
  return [...(tone === 'ok' ? [] : [own]), ...checkTroubles(cluster.health)].map((trouble) => ({
    ...trouble,
    href: href(['cluster']),
    isDoubt: true,
  }));
}

/**
 * Returns the checks that `cybermesh status` shows. The page reads links, agents and sources with proofs.
 * @param {Cluster['health']} health @returns {{tone: Tone, text: string}[]}
 */
function checkTroubles(health) {
  return (loaded(health)?.checks ?? [])
    .filter(({ state, concern }) => state === 'failed' || (state === 'warning' && concern !== 'setup'))
    .filter(({ check, state }) => state === 'failed' || !SHOWN_WITH_PROOF.test(check))
    .slice(0, CHECKS_MAX)
    .map(({ state, concern, seen, remedy }) => {
      const stops = state === 'failed' && concern === 'protection';
      const text = nodeSays(sentence(seen), remedy && sentence(remedy));
      return {
        tone: state === 'failed' ? 'failed' : 'warning',
        text: stops ? `Blocking may have stopped. ${text}` : text,
      };
    });
}

/** @param {number | null} height @param {Health} health */
function figures(height, { current: load, newest_finding_ms, newest_ban_ms }) {
  const idle = load.finality_p50_ms === null && load.events_per_s === 0;
  return h(
    'dl',
    { class: 'figures' },
    figure('Height', height ? blockLink(height) : number(height), 'certified'),
    figure(
      'Time to decide',
      idle ? 'idle' : duration(load.finality_p50_ms),
      idle ? 'no event in the last minute' : `median; 99 % within ${duration(load.finality_p99_ms)}`,
    ),
    figure('Events', number(load.events_per_s), 'per second'),
    figure(
      'Waiting',
      number(load.waiting),
      load.waiting ? `oldest ${duration(load.oldest_waiting_ms)}` : 'items',
    ),
    figure('Newest finding', newest_finding_ms ? ago(newest_finding_ms) : 'none seen', 'from any detector'),
    figure('Newest ban', newest_ban_ms ? ago(newest_ban_ms) : 'none seen', 'by a policy'),
  );
}

/** @param {Cluster} cluster */
function summary(cluster) {
  const { validators: result, health } = cluster;
  const [tone, text, reason] = conclusion(cluster);
  if (result instanceof ApiError) return [lead(toned(tone, text)), refusalBox(result)];
  if (result.proof === 'failed') return failedPage(result.failure);

  const { validators, quorum } = result.value;
  const warnings = loaded(health)?.checks.filter(({ state }) => state === 'warning').length ?? 0;
  const advice =
    warnings > 0 &&
    toned('warning', `${plural(warnings, 'check below has', 'checks below have')} a warning.`);
  const heading = lead(toned(tone, text), note(reason), advice);
  heading.firstElementChild?.setAttribute('aria-live', 'polite');
  const missing = absence(cluster);
  return [
    pageHead(heading, clusterLinks(false)),
    missing &&
      h(
        'div',
        { class: 'notice failed', 'data-key': 'missing' },
        h('strong', {}, isolated(missing)),
        h('p', {}, 'Start each missing node. If it runs, ', doctor(), ' in its home says what is wrong.'),
      ),
    panel(
      'Validators',
      proven(result),
      h(
        'div',
        { class: 'quorum' },
        ring(validators, quorum),
        !(health instanceof ApiError) && figures(result.height, health),
      ),
      validatorsTable(validators),
      note('Heartbeats and heights are signed. The load, the links and the builds are reported by the node.'),
    ),
  ];
}

function doctor() {
  return h('code', {}, 'cybermesh node doctor');
}

/** @param {Check} check */
function checkCells({ check, state, seen, remedy }) {
  const text = [seen, remedy].map(withoutCommands).map(sentence).join(' ').trim();
  return [nowrap(toned(state, isolated(check))), h('q', { class: 'muted' }, isolated(text))];
}

/** @param {Health | ApiError} health */
function checksCard(health) {
  if (isForbidden(health))
    return card(
      'Checks',
      empty(
        'Your role cannot read the checks and the load.',
        'Ask your administrators for the permission node for all tenants.',
      ),
    );
  if (health instanceof ApiError) return card('Checks', refusalBox(health));

  const [failed, advice, passed] = ['failed', 'warning', 'ok'].map((wanted) =>
    health.checks.filter(({ state }) => state === wanted).map(checkCells),
  );
  const columns = ['Check', 'The node says'];
  return panel(
    'Checks',
    reportedPart(),
    failed.length + advice.length > 0 && [
      table(columns, [...failed, ...advice]),
      note('For the next step, run ', doctor(), ' on that node. Never run a command from a quoted text.'),
    ],
    folded(
      `${number(passed.length)} of ${plural(health.checks.length, 'check')} of ${health.node ?? 'the node'} passed`,
      table(columns, passed),
    ),
  );
}

/** @param {History} history */
function loadChart({ rows }) {
  /** @type {Point[]} */
  const bars = rows.flatMap(({ time_ms, events_per_s }) =>
    events_per_s === null ? [] : [[time_ms - MINUTE_MS, events_per_s]],
  );
  const [since] = bars[0] ?? [];
  if (since === undefined)
    return empty('The node has just started.', 'The first bar appears after a minute.');

  const label = `Events per second since ${clock(since, 'minutes')}`;
  const [until] = bars[bars.length - 1];
  const range = { since: Math.min(since, until - LOAD_SPAN_MS), until, step_ms: MINUTE_MS };
  return [barChart(label, range, bars), note(label)];
}

function receiptsCard() {
  return card(
    'Receipts',
    note('One file checks a saved receipt, without any node.'),
    h('div', { class: 'actions' }, linkButton('Check a receipt', 'verify.html')),
  );
}

/** @param {View} view */
export function clusterPage(view) {
  if (view.route.parts[0] === 'audit') return auditPage(view);

  const cluster = view.source(() => readCluster(view), REFRESH_MS);
  const epochs = view.source(async () => (await view.chain()).epochs(view.signal), MINUTE_MS);
  const history = view.source(() => view.api.json('/v1/history', {}, view.signal), MINUTE_MS);
  return view.render(() => {
    if (cluster.value instanceof ApiError) throw cluster.value;
    if (!cluster.value)
      return [pageHead(lead('Cluster'), clusterLinks(false)), card('Validators', loading())];
    return [
      ...summary(cluster.value),
      checksCard(cluster.value.health),
      h(
        'div',
        { class: 'columns even', 'data-key': 'load' },
        !isForbidden(history.value) && panel('Load', reportedPart(), whenLoaded(history.value, loadChart)),
        receiptsCard(),
      ),
      valueOf(cluster.value.validators) && card('Epochs', whenProven(epochs.value, epochsTable)),
    ];
  });
}
