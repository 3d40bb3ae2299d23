// One subject: whether a rule blocks it and why, its score over time, its history, and the commands that change it.

import { ApiError } from './api.js';
import {
  ACTION_TONES,
  completeness,
  failedPage,
  proven,
  rulesTable,
  scopeName,
  severity,
  switchNotice,
} from './badges.js';
import { scoreChart } from './charts.js';
import { falsePositiveCommand, liftCommand, takeBackCommand } from './commands.js';
import { h, isolated, quoted } from './dom.js';
import { HOUR_MS, clock, duration, listed, msOf, percent, plural, relative, short } from './format.js';
import { historyCard, isSameRule, pendingCard, periods } from './history.js';
import { card, lead, linkButton, note, nowrap, table } from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink, href } from './routes.js';
import { refusalAsValue } from './view.js';

/** @import { Point } from './charts.js' */
/** @import { Content } from './dom.js' */
/** @import { Period } from './history.js' */
/** @import { RuleChangeList } from 'answers' */
/** @import { Finding, Explained } from './types.js' */
/** @import { View } from './view.js' */

const FINDING_COLUMNS = ['Time', 'Finding', 'Severity', 'Producer', 'Tenant', 'Weight now'];
const STATES = { deny: 'blocked', quarantine: 'in quarantine', allow: 'allowed', suspend: 'not blocked' };
/** The conclusion names eight scopes that differ. The table of rules has all of them. */
const EXCEPTIONS_MAX = 8;
/** The page offers commands for three rules and three findings. The page of an event has the command for that event. */
const COMMANDS_MAX = 3;

/**
 * Returns the conclusion and the sentences below it.
 * @param {Explained} subject @param {string | null} tenant @param {Period[]} past @returns {[Content, Content]}
 */
function conclusion(subject, tenant, past) {
  const { kind, value, other_rules: rules, rule: effective, exceptions } = subject;
  const name = [kind, ' ', quoted(value)];
  const where = tenant === '*' ? ' for everybody' : tenant && [' for tenant ', quoted(tenant)];
  const isSuspended = rules.some((rule) => rule.suspended_for?.length);
  if (!effective)
    return [[name, ' is not blocked', where, '.'], isSuspended && 'A kill switch suspends its rule.'];
  const wider = effective.kind !== kind || effective.value !== value;
  const others = exceptions
    .slice(0, EXCEPTIONS_MAX)
    .map(({ scope, action }) =>
      action
        ? `The subject is ${STATES[action]} for ${scopeName(scope)}. `
        : `A kill switch suspends the rule for ${scopeName(scope)}. `,
    );
  if (exceptions.length > EXCEPTIONS_MAX)
    others.push(
      `${plural(exceptions.length - EXCEPTIONS_MAX, 'further scope differs', 'further scopes differ')}. `,
    );
  const { agreeing } = subject;
  const unit = [...agreeing, ...exceptions.map(({ scope }) => scope)].some((scope) => scope.includes('/'))
    ? 'scope'
    : 'tenant';
  if (agreeing.length > 1) {
    const scopes =
      agreeing.length > EXCEPTIONS_MAX ? plural(agreeing.length, unit) : `${unit}s ${listed(agreeing)}`;
    return [
      [name, ` is ${STATES[effective.action]} for ${scopes}.`],
      [others, `Each ${unit} has its own rule, with its own end.`],
    ];
  }
  const hasHole = exceptions.some(({ scope }) => scope.startsWith(`${effective.scope}/`));
  const scope =
    effective.scope === '*' && exceptions.length > 0
      ? `all but ${plural(exceptions.length, unit)}`
      : `${hasHole ? 'a part of ' : ''}${scopeName(effective.scope)}`;
  const since =
    past.findLast((period) => isSameRule(period.rule, effective) && period.to >= msOf(effective.expires_at))
      ?.from ?? Infinity;
  return [
    [name, ` is ${STATES[effective.action]} for ${scope} until ${clock(effective.expires_at, 'minutes')}.`],
    [
      others,
      wider && `The rule covers ${effective.kind} ${effective.value}. `,
      `The rule dates from ${clock(effective.made_at)}, and ${msOf(effective.expires_at) > Date.now() ? 'expires' : 'expired'} ${relative(effective.expires_at)}. `,
      since < msOf(effective.made_at) && `The node reports renewals since ${clock(since)}. `,
      effective.origin !== 'requested'
        ? ['The cause is ', isolated(effective.reason), '.']
        : 'An operator requested it.',
    ],
  ];
}

/** Returns the rules that match, with the winner first. @param {Explained} subject */
function rulesOf({ rule, other_rules }) {
  return rule ? [rule, ...other_rules] : other_rules;
}

/** Returns the stretches of the chart in which a rule stood or stands. @param {Explained} subject @param {Period[]} past */
function bands(subject, past) {
  const now_ms = msOf(subject.as_of.time);
  const band = (
    /** @type {Period} */ { rule, from, to },
    /** @type {string} */ look,
    /** @type {string} */ text,
  ) => ({
    from,
    to,
    kind: `${ACTION_TONES[rule.action]} ${look}`,
    label: `${rule.action} for ${scopeName(rule.scope)}${text}`,
  });
  return [
    ...past.map((period) =>
      band({ ...period, to: Math.min(period.to, now_ms) }, 'past', ', as the node reports it'),
    ),
    ...rulesOf(subject).map((rule) =>
      band(
        { rule, from: msOf(rule.made_at), to: msOf(rule.expires_at) },
        'standing',
        ` until ${clock(rule.expires_at, 'minutes')}`,
      ),
    ),
  ];
}

/** @param {Explained} subject @param {Period[]} periodsBefore */
function scoreCard(subject, periodsBefore) {
  const [score] = subject.scores;
  if (!score?.findings.length) return card('Score', h('p', {}, 'This score has no finding.'));
  const { tenant, curve, findings, score_bp, producers, half_life_ms } = score;
  const heading = h('h2', {}, 'Score for tenant ', quoted(tenant));
  const now_ms = msOf(subject.as_of.time);
  /** @type {Point[]} */
  const samples = curve.map((one) => [msOf(one.time), one.score_bp]);
  const marked = bands(subject, periodsBefore);
  const times = findings.map(({ at }) => msOf(at));
  const from = Math.max(
    now_ms - 12 * HOUR_MS,
    Math.min(now_ms, ...times, ...marked.map((one) => one.from)) - HOUR_MS,
  );
  const past = samples.filter(([time]) => from <= time && time <= now_ms);
  const dots = past.filter(([time]) => times.includes(time));
  const summary = `The score is ${percent(score_bp)}, and ${plural(producers, 'producer counts', 'producers count')}.`;
  return card(
    null,
    heading,
    scoreChart(
      {
        label: `The score until 12 hours from now. ${summary}`,
        from,
        to: now_ms + 12 * HOUR_MS,
        top: 10_000,
        format: percent,
      },
      {
        past,
        forecast: [[now_ms, score_bp], ...samples.filter(([time]) => time > now_ms)],
        dots,
        bands: marked,
      },
    ),
    h(
      'ul',
      { class: 'legend' },
      marked
        .filter(({ kind }) => !kind.endsWith('past'))
        .map(({ kind, label }) => h('li', { class: kind }, isolated(label))),
    ),
    h(
      'p',
      {},
      summary,
      ` The weight of a finding halves every ${duration(half_life_ms)}. Policies decide whether a score leads to a rule.`,
    ),
    note(
      'The score keeps only the strongest finding of each producer, so the past may have been higher. The dashed part assumes that no event arrives.',
      periodsBefore.length > 0 && ' The node reports the rules of the past, without proof.',
    ),
  );
}

/** @param {Finding} finding @returns {Content} */
function weight({ at, current_bp, counted }) {
  if (!at) return h('span', { class: 'muted' }, 'not in this score');
  return [
    nowrap(percent(current_bp)),
    !counted && h('span', { class: 'muted' }, ', too weak for its producer to count'),
  ];
}

/** @param {Finding} finding */
function findingLink({ event, title, type }) {
  return eventLink(event, lookedUp(title || (type ?? `event ${short(event, 8)}`)));
}

/** Lists the events that the rules cite, and then the other findings. @param {Explained} subject */
function findingsCard({ findings, evidence }) {
  const rows = (/** @type {Finding[]} */ chosen) =>
    table(
      FINDING_COLUMNS,
      chosen.map((finding) => [
        nowrap(clock(finding.at ?? finding.decided_at)),
        findingLink(finding),
        severity(finding.severity_id ?? null),
        finding.producer && lookedUp(finding.producer_name ?? short(finding.producer, 8)),
        isolated(finding.tenant ?? 'unknown'),
        weight(finding),
      ]),
    );
  const others = findings.filter((one) => !evidence.includes(one));
  return card(
    evidence.length > 0 ? 'Why' : 'Findings',
    evidence.length > 0 && rows(evidence),
    others.length > 0 && [
      evidence.length > 0 && h('h3', {}, 'Further findings in the score, which no rule cites'),
      rows(others),
    ],
  );
}

/** @param {Explained} subject */
function commandsCard(subject) {
  const { findings, evidence } = subject;
  const rules = rulesOf(subject);
  const caused = rules.find(({ cause, origin }) => cause && origin !== 'shared');
  // A verdict on an operator's request changes nothing.
  const isCited = (/** @type {Finding} */ { event }) =>
    rules.some(({ origin, rests_on }) => origin === 'policy' && rests_on.includes(event));
  const refutable = [...new Set([...evidence.filter(isCited), ...findings])];
  return (
    rules.length + refutable.length > 0 &&
    card(
      'If this is wrong',
      caused && [
        note(
          isolated(`End the block for ${scopeName(caused.scope)}, and mark its events as false positives:`),
        ),
        takeBackCommand(caused),
      ],
      rules
        .slice(0, COMMANDS_MAX)
        .map((rule) =>
          rule.list
            ? note(
                isolated(
                  `A lift does not change the list ${rule.list}. Sync it without this entry, or override the entry with an operator's rule.`,
                ),
              )
            : [
                note(isolated(`Lift the ${rule.action} rule for ${scopeName(rule.scope)}:`)),
                liftCommand(rule),
              ],
        ),
      refutable
        .slice(0, COMMANDS_MAX)
        .map((finding) => [
          note('Mark ', findingLink(finding), ' as a false positive:'),
          falsePositiveCommand(finding.event),
        ]),
    )
  );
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
      return view.show(
        lead(
          'The console cannot look up this subject.',
          h(
            'p',
            {},
            'A browser removes "." and ".." from the path of a request. The ',
            h('a', { href: href(['rules']) }, 'list of rules'),
            ' includes such subjects.',
          ),
        ),
      );
    }
    const result = await (await view.chain()).subject(kind, value, tenant, view.signal);
    if (result.proof === 'failed') return view.show(failedPage(result.failure));
    const subject = result.value;
    /** @type {RuleChangeList | ApiError} */
    const history = await view.api
      .json(
        '/v1/rules/history',
        { kind, subject: value, tenant: tenant !== '*' ? tenant : null },
        view.signal,
      )
      .catch(refusalAsValue);
    const changes = history instanceof ApiError ? [] : history.changes;
    const past = periods(changes);
    const [heading, reason] = conclusion(subject, tenant, past);
    const choice = (/** @type {string | null} */ name, /** @type {string} */ text) => {
      const look =
        name === subject.scores[0]?.tenant
          ? { class: 'button primary', 'aria-current': 'true' }
          : { class: 'button' };
      return h(
        'a',
        { ...look, href: href(['subject', subject.kind, subject.value], { tenant: name }) },
        isolated(text),
      );
    };
    const choices = subject.scores.map(({ tenant: name }) => choice(name, name));
    view.show(
      lead(heading, h('p', {}, reason, reason && ' ', completeness(result)), proven(result)),
      switchNotice(subject.kill_switches, ' about this subject'),
      pendingCard(changes),
      subject.findings.length + (subject.evidence?.length ?? 0) > 0 && findingsCard(subject),
      choices.length > 1 &&
        h('div', { class: 'actions' }, h('span', { class: 'muted' }, 'Score of tenant:'), choices),
      scoreCard(subject, past),
      card(
        'Rules that apply',
        rulesOf(subject).length > 0
          ? rulesTable(rulesOf(subject))
          : h('p', {}, 'No rule matches this subject.'),
      ),
      historyCard(history),
      commandsCard(subject),
      h(
        'div',
        { class: 'actions' },
        linkButton(
          'Show which agents block this subject',
          href(['coverage', subject.kind, subject.value], { tenant }),
        ),
        linkButton(
          'Search its events',
          href(['search'], { since: '30d', kind: subject.kind, value: subject.value }),
        ),
        linkButton(
          'Follow its events live',
          href(['events'], { entity: `${subject.kind}:${subject.value}` }),
        ),
        tenant && choice(null, 'Show all tenants'),
      ),
    );
  });
}
