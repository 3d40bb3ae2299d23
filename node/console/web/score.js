// The chart of a subject's score, with the periods of its rules.

import { ACTION_TONES, scopeName } from './badges.js';
import { scoreChart } from './charts.js';
import { h, isolated, quoted } from './dom.js';
import { HOUR_MS, clock, duration, msOf, percent, plural } from './format.js';
import { card, note, pageHead, segments } from './parts.js';
import { href } from './routes.js';

/** @import { Point } from './charts.js' */
/** @import { Period } from './history.js' */
/** @import { Rule } from 'answers' */
/** @import { Explained } from './types.js' */

/** Returns the stretches of the chart in which a rule stood or stands. @param {Explained} subject @param {Rule[]} rules @param {Period[]} past */
function bands(subject, rules, past) {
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
    ...rules.map((rule) =>
      band(
        { rule, from: msOf(rule.made_at), to: msOf(rule.expires_at) },
        'standing',
        ` until ${clock(rule.expires_at, 'minutes')}`,
      ),
    ),
  ];
}

/** @param {Explained} subject */
function tenantChoice({ kind, value, scores }) {
  return (
    scores.length > 1 &&
    segments(
      'Tenant',
      scores.map(({ tenant }, index) => [
        isolated(tenant),
        href(['subject', kind, value], { tenant }),
        index === 0,
      ]),
    )
  );
}

/** @param {Explained} subject @param {Rule[]} rules @param {Period[]} periodsBefore */
export function scoreCard(subject, rules, periodsBefore) {
  const [score] = subject.scores;
  if (!score?.is_read || score.findings.length === 0) return null;
  const { tenant, curve, findings, score_bp, producers, half_life_ms } = score;

  const now_ms = msOf(subject.as_of.time);
  /** @type {Point[]} */
  const samples = curve.map((one) => [msOf(one.time), one.score_bp]);
  const marked = bands(subject, rules, periodsBefore);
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
    pageHead(h('h2', {}, 'Score for tenant ', quoted(tenant)), tenantChoice(subject)),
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
    h('p', {}, summary, ` The weight of a finding halves every ${duration(half_life_ms)}.`),
    note(
      'The score keeps only the strongest finding of each producer, so the past may have been higher. The dashed part assumes that no event arrives.',
      periodsBefore.length > 0 && ' The node reports the rules of the past, without proof.',
    ),
  );
}
