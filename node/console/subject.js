// One subject: whether a rule blocks it and why, its score over time, its history, and the commands that change it.

import { ApiError } from './api.js';
import { ACTION_TONES, completeness, failedPage, proven, rulesTable, scopeName, severity, switchNotice } from './badges.js';
import { scoreChart } from './charts.js';
import { falsePositiveCommand, liftCommand } from './commands.js';
import { h, isolated, quoted } from './dom.js';
import { HOUR_MS, clock, duration, listed, percent, plural, relative, short } from './format.js';
import { historyCard, isSameRule, periods, proposalsCard } from './history.js';
import { card, lead, linkButton, note, nowrap, table } from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink, href } from './routes.js';
import { refusalAsValue } from './view.js';

/** @import { Point } from './charts.js' */
/** @import { Content } from './dom.js' */
/** @import { Period } from './history.js' */
/** @import { Finding, RuleHistory, Subject } from './types.js' */
/** @import { View } from './view.js' */

const FINDING_COLUMNS = ['Time', 'Finding', 'Severity', 'Producer', 'Tenant', 'Weight now'];
const STATES = { deny: 'blocked', quarantine: 'in quarantine', allow: 'allowed', suspend: 'not blocked' };
/** The conclusion names eight scopes that differ. The table of rules has all of them. */
const EXCEPTIONS_MAX = 8;
/** The page offers commands for three rules and three findings. The page of an event has the command for that event. */
const COMMANDS_MAX = 3;
const VERDICTS = { none: null, confirmed: 'confirmed', refuted: 'refuted', false_positive: 'false positive' };

/**
 * Returns the conclusion and the sentences below it.
 * @param {Subject} subject @param {string | null} tenant @param {Period[]} past @returns {[Content, Content]}
 */
function conclusion(subject, tenant, past) {
  const { kind, value, rules, effective, exceptions, score_bp } = subject;
  const name = [kind, ' ', quoted(value)];
  const oneTenant = tenant !== '*' && tenant;
  if (!effective && score_bp === null && rules.length > 0) {
    return [[name, ` matches ${plural(rules.length, 'rule')}.`], 'Without the verifier, the console cannot tell which rule wins.'];
  }
  const isSuspended = rules.some((rule) => rule.suspended_for?.length);
  if (!effective) return [[name, ' is not blocked', oneTenant && [' for tenant ', quoted(oneTenant)], '.'], isSuspended && 'A kill switch suspends its rule.'];
  const wider = effective.kind !== kind || effective.value !== value;
  const others = exceptions.slice(0, EXCEPTIONS_MAX).map(({ scope, action }) =>
    (action ? `The subject is ${STATES[action]} for ${scopeName(scope)}. ` : `A kill switch suspends the rule for ${scopeName(scope)}. `));
  if (exceptions.length > EXCEPTIONS_MAX) others.push(`${plural(exceptions.length - EXCEPTIONS_MAX, 'further scope differs', 'further scopes differ')}. `);
  const { agreeing } = subject;
  const unit = [...agreeing, ...exceptions.map(({ scope }) => scope)].some((scope) => scope.includes('/')) ? 'scope' : 'tenant';
  if (agreeing.length > 1) {
    const scopes = agreeing.length > EXCEPTIONS_MAX ? plural(agreeing.length, unit) : `${unit}s ${listed(agreeing)}`;
    return [[name, ` is ${STATES[effective.action]} for ${scopes}.`], [others, `Each ${unit} has its own rule, with its own end.`]];
  }
  const hasHole = exceptions.some(({ scope }) => scope.startsWith(`${effective.scope}/`));
  const scope = effective.scope === '*' && exceptions.length > 0
    ? `all but ${plural(exceptions.length, unit)}` : `${hasHole ? 'a part of ' : ''}${scopeName(effective.scope)}`;
  const end = effective.origin === 'score' ? 'while its score stays high' : `until ${clock(effective.expires_at_ms, 'minutes')}`;
  const since = past.findLast((period) => isSameRule(period.rule, effective) && period.to >= effective.expires_at_ms)?.from ?? Infinity;
  return [
    [name, ` is ${STATES[effective.action]} for ${scope} ${end}.`],
    [
      others,
      wider && `The rule covers ${effective.kind} ${effective.value}. `,
      `The rule dates from ${clock(effective.made_at_ms)}, and ${effective.expires_at_ms > Date.now() ? 'expires' : 'expired'} ${relative(effective.expires_at_ms)}. `,
      since < effective.made_at_ms && `The node reports renewals since ${clock(since)}. `,
      {
        score: 'The chain renews it until the score falls below the lower threshold, or too few producers agree.',
        policy: ['The cause is ', isolated(effective.reason), '.'],
        requested: 'An operator requested it.',
      }[effective.origin],
    ],
  ];
}

/**
 * Names the score. A proof covers one scope, so the heading says who chose the scope and what it leaves open.
 * @param {Subject} subject @param {string | null} asked
 */
function scoreHeading({ kind, value, tenant, tenants, shared }, asked) {
  const joint = h('a', { href: href(['subject', kind, value], { tenant: '*' }) }, 'joint score');
  const choice = tenants.length > 0 ? 'The node reports this score as the highest. ' : 'The node chose this scope. ';
  return [
    h('h2', {}, tenant === '*' ? 'Joint score' : ['Score for tenant ', quoted(tenant)]),
    !asked && note(choice, !shared && 'Other tenants may have findings, too.'),
    shared && tenant !== '*' && h('p', { class: 'notice warning' },
      'This chain shares findings between tenants, so new findings count in the ', joint, '. The score of one tenant says nothing about it.'),
  ];
}

/** Returns the stretches of the chart in which a rule stood, stands, or will be renewed. @param {Subject} subject @param {Period[]} past */
function bands({ rules, now_ms, below_lift_ms }, past) {
  const band = (/** @type {Period} */ { rule, from, to }, /** @type {string} */ look, /** @type {string} */ text) =>
    ({ from, to, kind: `${ACTION_TONES[rule.action]} ${look}`, label: `${rule.action} for ${scopeName(rule.scope)}${text}` });
  return [
    ...past.map((period) => band({ ...period, to: Math.min(period.to, now_ms) }, 'past', ', as the node reports it')),
    ...rules.flatMap((rule) => [
      band({ rule, from: rule.made_at_ms, to: rule.expires_at_ms }, 'standing', ` until ${clock(rule.expires_at_ms, 'minutes')}`),
      ...(rule.origin === 'score' && below_lift_ms !== null && below_lift_ms > rule.expires_at_ms
        ? [band({ rule, from: rule.expires_at_ms, to: below_lift_ms }, 'expected', `, renewed at most until about ${clock(below_lift_ms, 'minutes')}`)] : []),
    ]),
  ];
}

/** @param {Subject} subject @param {string | null} asked @param {Period[]} periodsBefore */
function scoreCard(subject, asked, periodsBefore) {
  const { curve, findings, now_ms, score_bp, deny_bp, lift_bp, below_deny_ms, below_lift_ms, half_life_ms, folded } = subject;
  const heading = scoreHeading(subject, asked);
  if (findings.length === 0) return card(null, heading, h('p', {}, 'This score has no finding.'));
  if (score_bp === null) return card(null, heading, h('p', {}, 'The score is unknown, because the verifier computes it.'));
  /** @type {Point[]} */
  const samples = curve.map((one) => [one.time_ms, one.score_bp]);
  const marked = bands(subject, periodsBefore);
  const times = findings.flatMap(({ at_ms }) => at_ms ?? []);
  const from = Math.max(now_ms - 12 * HOUR_MS, Math.min(now_ms, ...times, ...marked.map((one) => one.from)) - HOUR_MS);
  const past = samples.filter(([time]) => from <= time && time <= now_ms);
  const dots = past.filter(([time]) => times.includes(time));
  const crossing = below_deny_ms ?? below_lift_ms;
  const forecast = crossing === null ? `The weight of a finding halves every ${duration(half_life_ms)}.`
    : `If no event arrives, it falls below ${percent(below_deny_ms === null ? lift_bp : deny_bp)} at ${clock(crossing, 'minutes')}.`;
  const summary = `The score is ${percent(score_bp)}. ${forecast}`;
  return card(null, heading,
    scoreChart({ label: `The score until 12 hours from now. ${summary}`, from, to: now_ms + 12 * HOUR_MS, top: 10_000, format: percent }, {
      past,
      forecast: [[now_ms, score_bp], ...samples.filter(([time]) => time > now_ms)],
      dots,
      thresholds: [{ value: deny_bp, label: `the score blocks from ${percent(deny_bp)}` }, { value: lift_bp, label: `and lifts below ${percent(lift_bp)}` }],
      bands: marked,
    }),
    h('ul', { class: 'legend' }, marked.filter(({ kind }) => !kind.endsWith('past')).map(({ kind, label }) => h('li', { class: kind }, isolated(label)))),
    h('p', {}, summary, subject.rules.some(({ origin }) => origin !== 'score') && ' The rules of policies and operators apply at any score.'),
    note('This browser computed the curve from the findings, with their present verdicts. The dashed part assumes that no event arrives.',
      ' The thresholds are those of the chain, and a policy can set others.',
      periodsBefore.length > 0 && ' The node reports the rules of the past, without proof.',
      folded && ' Older findings have left the list, so the past may have been higher.'));
}

/** @param {Finding} finding @param {Finding[]} findings @returns {Content} */
function weight({ at_ms, current_bp, counted, verdict, producer, producer_name }, findings) {
  if (at_ms === null) return h('span', { class: 'muted' }, 'not in this score');
  const remarks = [VERDICTS[verdict]];
  if (counted === false && current_bp) {
    const name = typeof producer_name === 'string' ? producer_name : 'its producer';
    const isOutweighed = findings.some((one) => one.counted && one.producer === producer);
    remarks.push(isOutweighed ? `not counted: ${name} has a stronger finding` : 'not counted');
  }
  const remark = remarks.filter(Boolean).join('; ');
  return [nowrap(percent(current_bp)), remark && h('span', { class: 'muted' }, `, ${remark}`)];
}

/** @param {Finding} finding */
function findingLink({ event, title, type }) {
  return eventLink(event, lookedUp(title || (type ?? `event ${short(event, 8)}`)));
}

/** Lists the events that the rules cite, and then the other findings. @param {Subject} subject */
function findingsCard({ findings, evidence = [], effective, corroboration: agreed }) {
  const rows = (/** @type {Finding[]} */ chosen) => table(FINDING_COLUMNS, chosen.map((finding) => [
    nowrap(clock(finding.at_ms ?? finding.decided_ms)),
    findingLink(finding),
    severity(finding.severity_id ?? null),
    finding.producer && lookedUp(finding.producer_name ?? short(finding.producer, 8)),
    isolated(finding.tenant ?? 'unknown'),
    weight(finding, findings),
  ]));
  const others = findings.filter((one) => !evidence.includes(one));
  const [counted, idle] = [others.filter((one) => one.counted !== false), others.filter((one) => one.counted === false)];
  return card(evidence.length > 0 ? 'Why' : 'Findings',
    evidence.length > 0 && rows(evidence),
    counted.length > 0 && [evidence.length > 0 && h('h3', {}, 'Further findings in the score, which no rule cites'), rows(counted)],
    idle.length > 0 && h('details', {}, h('summary', {}, `${plural(idle.length, 'finding')} not counted`), rows(idle)),
    agreed && agreed.producers > 0 && (effective?.origin ?? 'score') === 'score' && note(
      `${plural(agreed.producers, 'producer')} of ${plural(agreed.tenants, 'tenant')} ${agreed.producers === 1 ? 'gives' : 'give'} `,
      `${plural(agreed.points, 'point')} of corroboration, and an automatic rule needs ${agreed.needed}. `,
      agreed.alone && 'One producer may block alone. ',
      'Only the strongest finding of each producer counts.'));
}

/** @param {Subject} subject */
function commandsCard({ rules, findings, evidence = [] }) {
  const open = [...new Set([...evidence, ...findings.filter((one) => one.counted)])].filter((one) => one.at_ms !== null && one.verdict === 'none');
  return rules.length + open.length > 0 && card('If this is wrong',
    rules.slice(0, COMMANDS_MAX).map((rule) => [note(isolated(`Lift the ${rule.action} rule for ${scopeName(rule.scope)}:`)), liftCommand(rule)]),
    open.slice(0, COMMANDS_MAX).map((finding) => [note('Mark ', findingLink(finding), ' as a false positive:'), falsePositiveCommand(finding.event)]));
}

/** @param {View} view */
export function subjectPage(view) {
  // A prefix may arrive with its slash unescaped.
  const [kind = '', ...rest] = view.route.parts;
  const tenant = view.route.query.get('tenant') || null;
  const value = rest.join('/');
  return view.run(async () => {
    // A browser resolves these two segments of a path, even if they are escaped.
    if ([kind, value].some((part) => part === '.' || part === '..')) {
      return view.show(lead('The console cannot look up this subject.',
        h('p', {}, 'A browser removes "." and ".." from the path of a request. The ', h('a', { href: href(['rules']) }, 'list of rules'), ' includes such subjects.')));
    }
    const result = await (await view.chain()).subject(kind, value, tenant, view.signal);
    if (result.proof === 'failed') return view.show(failedPage(result.failure));
    const subject = result.value;
    /** @type {RuleHistory | ApiError} */
    const history = await view.api.json('/v1/rules/history', { kind, value, tenant: tenant !== '*' ? tenant : null }, view.signal).catch(refusalAsValue);
    const changes = history instanceof ApiError ? [] : history.changes;
    const past = periods(changes);
    const [heading, reason] = conclusion(subject, tenant, past);
    const choice = (/** @type {string | null} */ name, /** @type {string} */ text) => {
      const look = name === subject.tenant ? { class: 'button primary', 'aria-current': 'true' } : { class: 'button' };
      return h('a', { ...look, href: href(['subject', subject.kind, subject.value], { tenant: name }) }, isolated(text));
    };
    const choices = subject.tenants.map((name) => choice(name, name === '*' ? 'joint score' : name));
    view.show(
      lead(heading, h('p', {}, reason, reason && ' ', completeness(result)), proven(result)),
      switchNotice(subject.switches, ' about this subject'),
      proposalsCard(changes),
      subject.findings.length + (subject.evidence?.length ?? 0) > 0 && findingsCard(subject),
      choices.length > 0 && h('div', { class: 'actions' }, h('span', { class: 'muted' }, 'Score of tenant:'), choices),
      scoreCard(subject, tenant, past),
      card('Rules that apply', subject.rules.length > 0 ? rulesTable(subject.rules) : h('p', {}, 'No rule matches this subject.')),
      historyCard(history),
      commandsCard(subject),
      h('div', { class: 'actions' },
        linkButton('Show which agents block this subject', href(['coverage', subject.kind, subject.value], { tenant })),
        linkButton('Search its events', href(['search'], { since: '30d', kind: subject.kind, value: subject.value })),
        linkButton('Follow its events live', href(['events'], { entity: `${subject.kind}:${subject.value}` })),
        tenant && choice(null, 'Show all tenants')));
  });
}
