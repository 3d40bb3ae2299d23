// Draws the ring of validators, bars of shares and charts over time. The charts use percentages, so they need no redraw on resize.

import { h, svg } from './dom.js';
import { number } from './format.js';
import { mark } from './parts.js';

/** @import { Tone } from './parts.js' */
/** @typedef {[time: number, value: number]} Point */

/**
 * Draws one segment for each validator. An absent validator differs in shape as well as in colour.
 * @param {{name: string, present: boolean | null}[]} members @param {number} quorum
 */
export function ring(members, quorum) {
  const at = (/** @type {number} */ turn) =>
    `${(50 + 44 * Math.sin(turn * 2 * Math.PI)).toFixed(2)} ${(50 - 44 * Math.cos(turn * 2 * Math.PI)).toFixed(2)}`;
  const share = 1 / members.length;
  const gap = Math.min(0.008, share / 6);
  const segments = members.map(({ name, present }, index) => {
    const d = `M${at(index * share + gap)}A44 44 0 ${share > 0.5 ? 1 : 0} 1 ${at((index + 1) * share - gap)}`;
    const tone = present === null ? 'neutral' : present ? 'ok' : 'failed';
    return svg('path', { d, class: tone }, svg('title', {}, name));
  });
  const known = members.every((one) => one.present !== null);
  const count = `${known ? members.filter((one) => one.present).length : '?'} of ${members.length}`;
  const needed = `${quorum} ${quorum === 1 ? 'is' : 'are'} needed`;
  return svg('svg', { class: 'ring', viewBox: '0 0 100 100', role: 'img', 'aria-label': `${count} validators are online, ${needed}` },
    segments,
    svg('text', { x: 50, y: 52, class: 'count' }, count),
    svg('text', { x: 50, y: 64 }, needed));
}

/**
 * Draws shares of a whole as one bar, with a legend that has the numbers. The legend says everything that the bar shows.
 * @param {{label: string, count: number, tone: Tone}[]} shares
 */
export function shareBar(shares) {
  const shown = shares.filter(({ count }) => count > 0);
  // One failed agent among thousands must stay visible.
  const least = shown.reduce((sum, { count }) => sum + count, 0) / 100;
  let end = 0;
  const segments = shown.map(({ count, tone }) => {
    const x = end;
    end += Math.max(count, least);
    return svg('rect', { class: tone, x, width: end - x, height: 1 });
  });
  return h('div', { class: 'shares' },
    svg('svg', { viewBox: `0 0 ${end} 1`, preserveAspectRatio: 'none', 'aria-hidden': 'true' }, segments),
    h('ul', { class: 'chips' }, shown.map(({ label, count, tone }) => h('li', { class: `chip ${tone}` }, mark(), `${number(count)} ${label}`))));
}

/** Returns the smallest round number that is at least `value` and has a round half. @param {number} value */
export function roundUp(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return unit * ([1, 2, 3, 4, 6, 8].find((step) => step * unit >= value) ?? 10);
}

/**
 * Draws values over time.
 * @param {object} chart
 * @param {string} chart.label The text for screen readers.
 * @param {number} chart.from
 * @param {number} chart.to
 * @param {number} chart.top The value at the upper edge.
 * @param {(value: number) => string} chart.format
 * @param {[string, string, string]} chart.times The labels at the start, middle and end.
 * @param {Point[][]} chart.runs The measured stretches. The chart stays empty between them.
 * @param {Point[]} [chart.forecast]
 * @param {Point[]} [chart.dots]
 * @param {{value: number, label: string, below?: boolean}[]} [chart.thresholds]
 */
export function timeChart({ label, from, to, top, format, times, runs, forecast = [], dots = [], thresholds = [] }) {
  const x = (/** @type {number} */ time) => ((100 * (time - from)) / (to - from)).toFixed(2);
  const y = (/** @type {number} */ value) => (100 - (100 * value) / top).toFixed(2);
  const path = (/** @type {Point[]} */ run) => `M${run.map(([time, value]) => `${x(time)} ${y(value)}`).join('L')}`;
  const level = (/** @type {number} */ value, /** @type {string} */ kind) =>
    svg('line', { class: kind, x1: 0, x2: '100%', y1: `${y(value)}%`, y2: `${y(value)}%` });
  const measured = runs.filter((run) => run.length > 0).map((run) => [
    svg('path', { class: 'area', d: `${path(run)}V100H${x(run[0]?.[0] ?? from)}Z` }),
    // The empty last stroke makes a single measurement visible as a dot.
    svg('path', { class: 'curve', d: `${path(run)}h0` }),
  ]);
  return h('div', { class: 'chart' }, svg('svg', { role: 'img', 'aria-label': label },
    [0, top / 2, top].map((value) => [
      level(value, 'grid'),
      svg('text', { x: -7, y: `${y(value)}%`, dy: 4, 'text-anchor': 'end' }, format(value)),
    ]),
    times.map((text, index) =>
      svg('text', { x: `${50 * index}%`, y: '100%', dy: 19, 'text-anchor': ['start', 'middle', 'end'][index] }, text)),
    svg('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none' },
      measured,
      forecast.length > 0 && svg('path', { class: 'curve dashed', d: path(forecast) })),
    thresholds.map(({ value, label: text, below }) => [
      level(value, 'threshold'),
      svg('text', { class: 'halo', x: 4, y: `${y(value)}%`, dy: below ? 14 : -5 }, text),
    ]),
    dots.map(([time, value]) => svg('circle', { cx: `${x(time)}%`, cy: `${y(value)}%`, r: 4.5 }))));
}
