// One subject: whether a rule blocks it, its score over time, and the findings behind the score.

import { LOOKUPS_MAX } from './chain.js';
import { completeness, failedPage, proven, rulesTable, scopeName, severity, switchNotice } from './badges.js';
import { timeChart } from './charts.js';
import { h, isolated, quoted } from './dom.js';
import { HOUR_MS, clock, duration, listed, percent, plural, relative, short } from './format.js';
import { card, lead, linkButton, note, nowrap, table } from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink, href } from './routes.js';

/** @import { Point } from './charts.js' */
/** @import { Content } from './dom.js' */
/** @import { Finding, Subject } from './types.js' */
/** @import { View } from './view.js' */

const FINDING_COLUMNS = ['Time', 'Finding', 'Severity', 'Producer', 'Tenant', 'Weight now'];
const STATES = { deny: 'blocked', quarantine: 'in quarantine', allow: 'allowed', suspend: 'not blocked' };
/** The conclusion names eight scopes that differ. The table of rules has all of them. */
const EXCEPTIONS_MAX = 8;
const VERDICTS = { none: null, confirmed: 'confirmed', refuted: 'refuted', false_positive: 'false positive' };

/** Returns the conclusion and the sentences below it. @param {Subject} subject @param {string | null} tenant @returns {[Content, Content]} */
function conclusion(subject, tenant) {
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
  return [
    [name, ` is ${STATES[effective.action]} for ${scope} until ${clock(effective.expires_at_ms, 'minutes')}.`],
    [
      others,
      wider && `The rule covers ${effective.kind} ${effective.value}. `,
      `The rule ${effective.expires_at_ms > Date.now() ? 'expires' : 'expired'} ${relative(effective.expires_at_ms)}. `,
      {
        score: 'The chain renews it while the score stays high enough.',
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
  const choice = tenants.length > 0 ? `The node chose the tenants, and this one has the highest score${tenants.length > LOOKUPS_MAX ? ` of the first ${LOOKUPS_MAX}` : ''}. ` : 'The node chose this scope. ';
  return [
    h('h2', {}, tenant === '*' ? 'Joint score' : ['Score for tenant ', quoted(tenant)]),
    !asked && note(choice, !shared && 'Other tenants may have findings, too.'),
    shared && tenant !== '*' && h('p', { class: 'notice warning' },
      'This chain shares findings between tenants, so new findings count in the ', joint, '. The score of one tenant says nothing about it.'),
  ];
}

/** @param {Subject} subject @param {string | null} asked */
function scoreCard(subject, asked) {
  const { curve, findings, now_ms, score_bp, deny_bp, lift_bp, below_deny_ms, below_lift_ms, half_life_ms, folded } = subject;
  const heading = scoreHeading(subject, asked);
  if (findings.length === 0) return card(null, heading, h('p', {}, 'This score has no finding.'));
  if (score_bp === null) return card(null, heading, h('p', {}, 'The score is unknown, because the verifier computes it.'));
  /** @type {Point[]} */
  const samples = curve.map((one) => [one.time_ms, one.score_bp]);
  const [from, to] = [now_ms - 12 * HOUR_MS, now_ms + 12 * HOUR_MS];
  const past = samples.filter(([time]) => time <= now_ms);
  const dots = findings.filter((one) => one.at_ms >= from).map((one) => past.find(([time]) => time >= one.at_ms)).filter((one) => one !== undefined);
  const crossing = below_deny_ms ?? below_lift_ms;
  const forecast = crossing === null ? `The weight of a finding halves every ${duration(half_life_ms)}.`
    : `If no event arrives, it falls below ${percent(below_deny_ms === null ? lift_bp : deny_bp)} at ${clock(crossing, 'minutes')}.`;
  const summary = `The score is ${percent(score_bp)}. ${forecast}`;
  return card(null, heading,
    timeChart({
      label: `The score of the past and the next 12 hours. ${summary}`,
      from,
      to,
      top: 10_000,
      format: (bp) => `${bp / 100}`,
      times: ['12 h before', clock(now_ms, 'minutes'), '12 h later'],
      runs: [past],
      forecast: [[now_ms, score_bp], ...samples.filter(([time]) => time > now_ms)],
      dots,
      thresholds: [
        { value: deny_bp, label: `blocked from ${percent(deny_bp)}` },
        { value: lift_bp, label: `lifted below ${percent(lift_bp)}`, below: true },
      ],
    }),
    h('p', {}, summary),
    note('This browser computed the curve from the findings below, with their present verdicts. The dashed part assumes that no event arrives.',
      ' The thresholds are those of the chain, and a policy can set others.',
      folded && ' Older findings have left the list, so the past may have been higher.'));
}

/** @param {Finding} finding @param {Finding[]} findings @returns {Content} */
function weight({ current_bp, counted, verdict, producer, producer_name }, findings) {
  const remarks = [VERDICTS[verdict]];
  if (counted === false && current_bp) {
    const name = typeof producer_name === 'string' ? producer_name : 'its producer';
    const isOutweighed = findings.some((one) => one.counted && one.producer === producer);
    remarks.push(isOutweighed ? `not counted: ${name} has a stronger finding` : 'not counted');
  }
  const remark = remarks.filter(Boolean).join('; ');
  return [nowrap(percent(current_bp)), remark && h('span', { class: 'muted' }, `, ${remark}`)];
}

/** @param {Subject} subject @param {boolean} isByPolicy */
function findingsCard({ findings, corroboration: agreed }, isByPolicy) {
  const rows = findings.map((finding) => [
    nowrap(clock(finding.at_ms)),
    eventLink(finding.event, lookedUp(finding.title || (finding.type ?? `event ${short(finding.event, 8)}`))),
    severity(finding.severity_id),
    lookedUp(finding.producer_name ?? short(finding.producer, 8)),
    isolated(finding.tenant ?? 'unknown'),
    weight(finding, findings),
  ]);
  const open = findings.filter((one) => one.counted !== false).length;
  return card('Why',
    agreed && !isByPolicy && h('p', {},
      `${plural(agreed.producers, 'producer')} of ${plural(agreed.tenants, 'tenant')} ${agreed.producers === 1 ? 'gives' : 'give'} `,
      `${plural(agreed.points, 'point')} of corroboration, and an automatic rule needs ${agreed.needed}. `,
      agreed.alone && 'One producer may block alone. ',
      'Only the strongest finding of each producer counts.'),
    open > 0 && table(FINDING_COLUMNS, rows.slice(0, open)),
    rows.length > open && h('details', {},
      h('summary', {}, `${plural(rows.length - open, 'finding')} not counted`), table(FINDING_COLUMNS, rows.slice(open))));
}

/** @param {View} view */
export function subjectPage(view) {
  // A prefix may arrive with its slash unescaped.
  const [kind = '', ...rest] = view.route.parts;
  const tenant = view.route.query.get('tenant');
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
    const [heading, reason] = conclusion(subject, tenant);
    const choice = (/** @type {string | null} */ name, /** @type {string} */ text) => {
      const look = name === subject.tenant ? { class: 'button primary', 'aria-current': 'true' } : { class: 'button' };
      return h('a', { ...look, href: href(['subject', subject.kind, subject.value], { tenant: name }) }, isolated(text));
    };
    const choices = subject.tenants.map((name) => choice(name, name === '*' ? 'joint score' : name));
    const score = [
      choices.length > 0 && h('div', { class: 'actions' }, h('span', { class: 'muted' }, 'Score of tenant:'), choices),
      scoreCard(subject, tenant),
    ];
    // A policy blocks at any score, so the score would not explain its rule.
    const isByPolicy = subject.effective?.origin === 'policy';
    view.show(
      lead(heading, h('p', {}, reason, reason && ' ', completeness(result)), proven(result)),
      switchNotice(subject.switches, ' about this subject'),
      !isByPolicy && score,
      subject.findings.length > 0 && findingsCard(subject, isByPolicy),
      card('Rules that apply', subject.rules.length > 0 ? rulesTable(subject.rules, { evidence: true }) : h('p', {}, 'No rule matches this subject.')),
      isByPolicy && score,
      h('div', { class: 'actions' },
        linkButton('Show which agents block this subject', href(['coverage', subject.kind, subject.value], { tenant })),
        h('a', { class: 'button', href: href(['events'], { entity: `${subject.kind}:${subject.value}` }) }, 'Follow live events about this subject'),
        tenant && choice(null, 'Show all tenants')));
  });
}
