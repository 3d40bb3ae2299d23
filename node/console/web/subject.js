// One subject: whether it is blocked and why, its events, its rules, and the agents that enforce them.

import { subjectActions } from './act.js';
import { ApiError, nullFor } from './api.js';
import {
  ACTION_TONES,
  completeness,
  failedPage,
  loaded,
  orReported,
  partialNote,
  proven,
  reportedPart,
  scopeName,
  severity,
  switchNotice,
  whenLoaded,
} from './badges.js';
import { coverageCard, followLifts } from './coverage.js';
import { h, isolated, kept, quoted, replace } from './dom.js';
import { DAY_MS, clock, duration, listed, msOf, percent, plural, short } from './format.js';
import { despite, gravestFinding } from './finding.js';
import { historyCard, isSameRule, periods } from './history.js';
import { eventsTable, findEvents } from './listing.js';
import {
  ago,
  card,
  empty,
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
} from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink, href, tenantOf } from './routes.js';
import { pendingTable, policyLink, rulesTable } from './ruletable.js';
import { scoreCard } from './score.js';

/** @import { Content } from './dom.js' */
/** @import { Period } from './history.js' */
/** @import { Counts, EventList, Rule } from 'answers' */
/** @import { Finding, Explained, ItemDetails, Result } from './types.js' */
/** @import { View } from './view.js' */

const STATES = { deny: 'blocked', quarantine: 'in quarantine', allow: 'allowed', suspend: 'not blocked' };
/** The conclusion names eight scopes that differ. The table of rules has all of them. */
const EXCEPTIONS_MAX = 8;
/** The page lists the five newest events, so that the rules stay in sight, and counts those of 30 days. */
const EVENTS_MAX = 5;
const COUNTED_DAYS = 30;
/** The answer's reason begins like this if nothing spares the subject. */
const NO_CAUSE = 'no operator and no policy blocks';

/** Says for whom the winning rule holds. @param {Explained} subject @param {Rule} rule */
function reach({ agreeing, exceptions }, rule) {
  const scopes = exceptions.map(({ scope }) => scope);
  const unit = [...agreeing, ...scopes].some((scope) => scope.includes('/')) ? 'scope' : 'tenant';
  if (agreeing.length > EXCEPTIONS_MAX) return plural(agreeing.length, unit);
  if (agreeing.length > 1) return `${unit}s ${listed(agreeing)}`;
  if (rule.scope === '*' && scopes.length > 0) return `all but ${plural(scopes.length, unit)}`;
  const hasHole = scopes.some((scope) => scope.startsWith(`${rule.scope}/`));
  return `${hasHole ? 'a part of ' : ''}${scopeName(rule.scope)}`;
}

/**
 * The title comes from a proven event, because the rule's own title is not verified.
 * @param {Rule} rule @param {Finding[]} evidence
 */
function because({ origin, cause, reason, by_name, rests_on }, evidence) {
  const operator = isolated(by_name ?? 'an operator');
  if (origin === 'requested' && !cause)
    return [operator, ' asked for it', reason && ': ', reason && quoted(reason)];
  if (!cause || !['policy', 'requested'].includes(origin)) return ['of ', isolated(reason)];
  const title = evidence.findLast((finding) => finding.title && rests_on.includes(finding.event))?.title;
  // An approved rule also rests on its approval, so the number of its events would mislead.
  if (origin === 'requested') {
    const matched = title ? quoted(title) : 'its events';
    return ['policy ', policyLink(cause.policy), ' matched ', matched, ', and ', operator, ' approved it'];
  }
  return [
    'policy ',
    policyLink(cause.policy),
    ' matched ',
    title ? quoted(title) : plural(rests_on.length, 'event'),
    title && rests_on.length > 1 && ` and ${plural(rests_on.length - 1, 'other event')}`,
  ];
}

/** @param {Explained} subject @param {ItemDetails | null} finding @returns {Content} */
function whyNot({ kind, value, why, scores, as_of }, finding) {
  if (!why.startsWith(NO_CAUSE)) return ['because ', isolated(why.replace(/; see `.*`$/, ''))];
  const ends = scores
    .flatMap(({ counts_from, counts }) => [counts_from, ...counts.map((count) => count.last_rule_ended_at)])
    .map(msOf)
    .filter((time) => time <= msOf(as_of.time));
  const ended = Math.max(0, ...ends);
  if (finding?.why_no_rule && msOf(finding.time) > ended) return despite(finding, kind, value);
  return ended > 0
    ? `because its rule or pending rule ended at ${clock(ended, 'minutes')}`
    : 'because no recent event about it has completed a clause that blocks';
}

/** Says whether the subject is blocked, and why. @param {Explained} subject @param {string | null} tenant @param {boolean} isReported @param {ItemDetails | null} finding @returns {Content} */
export function whetherBlocked(subject, tenant, isReported, finding) {
  const { kind, value, rule, agreeing, evidence, hosts } = subject;
  const state = [
    kind,
    ' ',
    quoted(value),
    ' is ',
    h('strong', {}, rule ? STATES[rule.action] : 'not blocked'),
  ];
  const rest = (/** @type {Content[]} */ ...content) => [
    ' ',
    h('span', { class: 'because' }, ...content, '.'),
  ];
  // A node's free text must not become the console's sentence.
  if (isReported) return [state, rest('as the node reports')];
  if (!rule) {
    const where = tenant === '*' ? ' for everybody' : tenant && [' for tenant ', quoted(tenant)];
    return [state, where, rest(whyNot(subject, finding))];
  }

  const where = hosts
    ? ` on ${hosts.blocking} of ${plural(Number(hosts.all), 'host')}`
    : ` for ${reach(subject, rule)}`;
  if (agreeing.length > 1) return [state, where, rest('because each has its own rule')];
  return [
    state,
    where,
    rest(`until ${clock(rule.expires_at, 'minutes')}, because `, because(rule, evidence)),
  ];
}

/** Returns the sentences about the winning rule and its exceptions. @param {Explained} subject @param {Period[]} past @returns {Content} */
function remarks({ kind, value, rule, exceptions }, past) {
  if (!rule) return null;
  const further = exceptions.length - EXCEPTIONS_MAX;
  const period = past.findLast(
    ({ rule: other, to }) => isSameRule(other, rule) && to >= msOf(rule.expires_at),
  );
  return [
    exceptions
      .slice(0, EXCEPTIONS_MAX)
      .map(({ scope, action }) =>
        action
          ? `The subject is ${STATES[action]} for ${scopeName(scope)}. `
          : `A kill switch suspends the rule for ${scopeName(scope)}. `,
      ),
    further > 0 && `${plural(further, 'further scope differs', 'further scopes differ')}. `,
    (rule.kind !== kind || rule.value !== value) && `The rule covers ${rule.kind} ${rule.value}. `,
    ['The rule was made ', ago(rule.made_at), ' and ends ', ago(rule.expires_at), '. '],
    period && period.from < msOf(rule.made_at) && `The node reports renewals since ${clock(period.from)}. `,
  ];
}

/** Returns the rules that match, with the winner first. @param {Explained} subject */
function rulesOf({ rule, other_rules }) {
  return rule ? [rule, ...other_rules] : other_rules;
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

/** Lists the proven events that the rules cite, and then the other findings of a score that matters. @param {Explained} subject */
function evidenceCard({ findings, evidence, scores }) {
  const hasScore = scores[0]?.is_read;
  const columns = ['Finding', 'Severity', 'Detector', 'Tenant', 'Time', ...(hasScore ? ['Weight now'] : [])];
  const cells = (/** @type {Finding} */ finding) => {
    const time = finding.at ?? finding.decided_at;
    return [
      findingLink(finding),
      severity(finding.severity_id ?? null),
      finding.producer && lookedUp(finding.producer_name ?? short(finding.producer, 8)),
      isolated(finding.tenant ?? 'unknown'),
      time && ago(time),
      weight(finding),
    ].slice(0, columns.length);
  };

  const others = hasScore ? findings.filter((finding) => !evidence.includes(finding)) : [];
  // Without weights to compare, the table only repeats the newest events. A failed proof stays in sight.
  const cited = evidence.length > 0 && table(columns, evidence.map(cells));
  const isRepetition = others.length === 0 && (!hasScore || evidence.length === 1);
  if (cited && isRepetition && !cited.querySelector('[data-proof=failed]'))
    return folded(`Evidence: ${plural(evidence.length, 'event')}`, cited);
  return (
    evidence.length + others.length > 0 &&
    card(
      'Evidence',
      cited,
      others.length > 0 && [
        h('h3', {}, 'Findings in the score that no rule cites'),
        table(columns, others.map(cells)),
      ],
    )
  );
}

/** Loads the subject's events, or else those against it, and then their number. @param {View} view @param {Record<string, string | null>} filter */
function eventSources(view, filter) {
  async function find() {
    const own = await findEvents(view, { ...filter, page_size: EVENTS_MAX });
    const query = { tenant: filter.tenant, label: `target=${filter.subject}` };
    const against =
      own.events.length > 0
        ? null
        : await findEvents(view, { ...query, page_size: EVENTS_MAX }).catch(nullFor(400));
    return against?.events.length
      ? { ...against, query, isVictim: true }
      : { ...own, query: filter, isVictim: false };
  }

  /** @type {ReturnType<typeof find>} */
  let found;
  const list = view.source(() => (found = find()));
  const range = { since: Date.now() - COUNTED_DAYS * DAY_MS, step_ms: DAY_MS };
  /** @type {{value: Counts | ApiError | undefined}} */
  const total = view.source(async () =>
    view.api.json('/v1/top/time', { ...(await found).query, ...range }, view.signal),
  );
  return { list, total };
}

/** @param {ReturnType<typeof eventSources>} sources @param {Record<string, string | null>} filter */
function eventsCard({ list, total }, filter) {
  const since = `${COUNTED_DAYS}d`;
  const isVictim = loaded(list.value)?.isVictim;
  const counts = loaded(total.value);
  const against = href(['events'], { target: filter.subject, tenant: filter.tenant, since });
  return panel(
    isVictim ? 'Newest events against it' : 'Newest events',
    [
      counts && h('strong', {}, `${plural(counts.events, 'event')} in ${COUNTED_DAYS} days`),
      linkButton(
        'See all events',
        isVictim ? against : href(['events'], { ...filter, since, findings: 'false' }),
      ),
      !isVictim && linkButton('Events against it', against),
      reportedPart(),
    ],
    whenLoaded(list.value, (found) => [
      found.events.length > 0
        ? eventsTable(found.events, { partOf: found.next_page_token ? { since } : undefined })
        : empty(
            'No event found for this subject.',
            filter.kind === 'cidr'
              ? 'A prefix does not find the events of its addresses.'
              : 'Check the spelling and your detectors.',
          ),
      partialNote(counts ?? found),
    ]),
  );
}

/** Says how near a subject is to a block, and where the conditions are. @param {Explained} subject @param {EventList['events']} events */
function progress({ scores }, events) {
  const counts = scores.flatMap((score) => score.counts).filter(({ counted }) => counted > 0);
  const detector = events.map(({ event }) => event?.labels?.detector).find(Boolean) ?? null;
  const policies = h(
    'a',
    { href: href(['policies'], { filter: detector }) },
    'See the conditions',
    detector && [' for ', quoted(detector)],
  );
  return [
    counts.map(({ policy, clause, counted, needed, within_ms }) =>
      h(
        'p',
        {},
        ['Clause ', quoted(clause), ' of ', policyLink(policy)],
        ` has counted ${counted} of ${needed} within ${duration(within_ms)}.`,
      ),
    ),
    events.length > 0 &&
      h('p', {}, counts.length === 0 && 'No clause counts its events now. ', policies, '.'),
  ];
}

/** @param {Exclude<Result<Explained>, {proof: 'failed'}>} result @param {string | null} tenant @param {Period[]} past @param {EventList['events']} events @param {ItemDetails | null} finding */
function verdict(result, tenant, past, events, finding) {
  const subject = result.value;
  const isReported = result.proof === 'unchecked' && result.reason === 'pending';
  const everywhere = h('a', { href: href(['subject', subject.kind, subject.value]) }, 'Show all tenants');
  return h(
    'section',
    {
      class: `card verdict ${subject.rule ? ACTION_TONES[subject.rule.action] : 'neutral'}`,
      'data-key': 'verdict',
    },
    pageHead(lead(whetherBlocked(subject, tenant, isReported, finding)), subjectActions(subject, tenant)),
    !isReported && !subject.rule && subject.why.startsWith(NO_CAUSE) && progress(subject, events),
    pageHead(
      isReported ? note() : note(remarks(subject, past), !subject.rule && completeness(result)),
      tenant && everywhere,
      proven(result),
    ),
  );
}

/** The coverage needs all rules again, so a large one waits for a click. @param {() => Content} load */
function onRequest(load) {
  const button = h('button', { type: 'button' }, 'Show which agents block it');
  const frame = h('div', {}, button);
  button.addEventListener('click', () => replace(frame, load()));
  return frame;
}

/** @param {View} view @param {Record<string, string | null>} filter @param {string | null} tenant */
async function readHistory(view, filter, tenant) {
  const list = await view.api.json('/v1/rules/history', filter, view.signal);
  return { ...list, lateAgents: followLifts(view, list.changes, tenant === '*' ? null : tenant) };
}

/** @param {View} view */
export async function subjectPage(view) {
  const { route, signal } = view;
  // A prefix may arrive with its slash unescaped.
  const [kind = '', ...rest] = route.parts;
  const tenant = route.query.get('tenant') || null;
  const value = rest.join('/');
  // A browser resolves these two segments of a path, even if they are escaped.
  if ([kind, value].some((part) => part === '.' || part === '..')) {
    const advice = [
      'A browser removes "." and ".." from a request. Look in the ',
      h('a', { href: '#/rules' }, 'list of rules'),
      '.',
    ];
    return view.show(lead('The console cannot look up this subject.', h('p', {}, advice)));
  }

  const filter = { kind, subject: value, tenant: tenant && tenantOf(tenant) };
  /** @type {Content} */
  let coverage;
  /** @type {{value: unknown} | undefined} */
  let lookups;
  /** @type {{value: ItemDetails | null | ApiError | undefined} | undefined} */
  let finding;
  const answer = view.source(async (early) => {
    const chain = await view.chain();
    const result = await chain.subject(kind, value, tenant, signal, early);
    if (result.proof === 'failed') return result;

    lookups = view.source(() => chain.lookUpFindings(result.value, signal));
    if (!result.value.rule && result.value.why.startsWith(NO_CAUSE))
      finding = view.source(() =>
        gravestFinding(view, { ...filter, kind: result.value.kind, subject: result.value.value }),
      );
    const agents = () => coverageCard(view, { kind, value, tenant });
    if (rulesOf(result.value).some(({ action }) => action !== 'allow'))
      coverage = kept(chain.isLarge ? onRequest(agents) : agents());
    return result;
  });
  const events = eventSources(view, filter);
  const history = view.source(() => readHistory(view, filter, tenant));

  return view.render(() => {
    const [result, warning] = orReported(answer);
    if (!result) return [loading()];
    if (result instanceof ApiError) throw result;
    if (result.proof === 'failed') return failedPage(result.failure);

    const subject = result.value;
    const isProven = result.proof === 'verified';
    // The first sentence has the proven title.
    const rules = rulesOf(subject).map((rule) => ({ ...rule, title: null }));
    const past = periods(loaded(history.value)?.changes ?? []);
    const found = loaded(events.list.value);
    return [
      warning,
      verdict(
        result,
        tenant,
        past,
        found && !found.isVictim ? found.events : [],
        loaded(finding?.value) ?? null,
      ),
      !subject.blocked && loaded(history.value)?.lateAgents?.(),
      switchNotice(subject.kill_switches, ' about this subject'),
      subject.pending_rules.length > 0 &&
        card('Waiting for approval', pendingTable(subject.pending_rules, isProven)),
      eventsCard(events, filter),
      rules.length > 0 &&
        card(
          'Rules that apply',
          rulesTable(rules, rules.length > 1 || !subject.blocked),
          note(completeness(result)),
        ),
      evidenceCard(subject),
      lookups?.value instanceof ApiError && refusalBox(lookups.value),
      coverage,
      scoreCard(subject, rules, past),
      history.value && historyCard(history.value),
    ];
  });
}
