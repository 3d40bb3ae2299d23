// Draws the ring of validators, bars of shares and charts over time. The charts use percentages, so they need no redraw on resize.

import { h, svg } from './dom.js';
import { DAY_MS, clock, number } from './format.js';
import { mark } from './parts.js';

/** @import { Content } from './dom.js' */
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
  return svg(
    'svg',
    {
      class: 'ring',
      viewBox: '0 0 100 100',
      role: 'img',
      'aria-label': `${count} validators are online, ${needed}`,
    },
    segments,
    svg('text', { x: 50, y: 52, class: 'count' }, count),
    svg('text', { x: 50, y: 64 }, needed),
  );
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
  return h(
    'div',
    { class: 'shares' },
    svg('svg', { viewBox: `0 0 ${end} 1`, preserveAspectRatio: 'none', 'aria-hidden': 'true' }, segments),
    h(
      'ul',
      { class: 'chips' },
      shown.map(({ label, count, tone }) =>
        h('li', { class: `chip ${tone}` }, mark(), `${number(count)} ${label}`),
      ),
    ),
  );
}

/** Returns the smallest round number that is at least `value` and has a round half. @param {number} value */
function roundUp(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 2)));
  return unit * ([1, 2, 4, 6, 8].find((step) => step * unit >= Math.max(value, 2)) ?? 10);
}

/** @typedef {{label: string, from: number, to: number, top: number, format: (value: number) => string}} Axes `label` is for screen readers. */

/** Returns the functions that turn a time and a value into percentages of a chart. @param {Axes} axes */
function scales({ from, to, top }) {
  return {
    x: (/** @type {number} */ time) =>
      Number(((100 * (Math.min(Math.max(time, from), to) - from)) / (to - from)).toFixed(2)),
    y: (/** @type {number} */ value) => Number((100 - (100 * value) / top).toFixed(2)),
  };
}

/** @param {number} y */
function gridLine(y) {
  return svg('line', { class: 'grid', x1: 0, x2: '100%', y1: `${y}%`, y2: `${y}%` });
}

/** @param {Axes} axes @param {Content[]} content */
function frame(axes, ...content) {
  const { label, from, to, top, format } = axes;
  const { y } = scales(axes);
  const tick = (/** @type {number} */ time) =>
    to - from > 2 * DAY_MS ? clock(time).slice(0, 10) : clock(time, 'minutes').slice(11);
  return h(
    'div',
    { class: 'chart' },
    svg(
      'svg',
      { role: 'img', 'aria-label': label },
      [0, top / 2, top].map((value) => [
        gridLine(y(value)),
        svg('text', { x: -7, y: `${y(value)}%`, dy: 4, 'text-anchor': 'end' }, format(value)),
      ]),
      ['start', 'middle', 'end'].map((anchor, index) =>
        svg(
          'text',
          { x: `${50 * index}%`, y: '100%', dy: 19, 'text-anchor': anchor },
          tick(from + (index * (to - from)) / 2),
        ),
      ),
      ...content,
    ),
  );
}

/**
 * Draws one bar for each interval.
 * @param {string} label @param {{since: number, until: number, step_ms: number}} range @param {Point[]} bars
 * @param {(since: number, until: number) => string} [link] Returns the page that a click on a bar opens.
 */
export function barChart(label, { since, until, step_ms }, bars, link) {
  const peak = bars.reduce((most, [, value]) => Math.max(most, value), 0);
  const format = (/** @type {number} */ value) =>
    value >= 1e6 ? `${number(value / 1e6)}M` : value >= 1000 ? `${number(value / 1000)}k` : number(value);
  // The newest interval has only begun, and gets its full width.
  const to = bars.reduce(
    (end, [time]) => Math.max(end, time + step_ms),
    Math.ceil(until / step_ms) * step_ms,
  );
  const axes = {
    label: `${label}. The peak is ${number(peak)}.`,
    from: since,
    to,
    top: roundUp(peak),
    format,
  };
  const { x, y } = scales(axes);
  return frame(
    axes,
    bars
      .filter(([, value]) => value > 0)
      .map(([time, value]) => {
        // A small count beside a large one must stay visible.
        const edge = Math.min(y(value), 96);
        return svg(
          'rect',
          {
            class: 'count',
            'data-href': link?.(time, time + step_ms),
            rx: 2,
            x: `${x(time)}%`,
            width: `${0.75 * (x(time + step_ms) - x(time))}%`,
            y: `${edge}%`,
            height: `${100 - edge}%`,
          },
          svg('title', {}, `${clock(time)}: ${number(value)}`),
        );
      }),
  );
}

/**
 * Draws a score over time.
 * @param {Axes} axes
 * @param {object} chart
 * @param {Point[]} chart.past
 * @param {Point[]} chart.forecast
 * @param {Point[]} chart.dots
 * @param {{from: number, to: number, kind: string, label: string}[]} chart.bands Stretches of time. `kind` has their classes.
 */
export function scoreChart(axes, { past, forecast, dots, bands }) {
  const { x, y } = scales(axes);
  const path = (/** @type {Point[]} */ run) =>
    `M${run.map(([time, value]) => `${x(time)} ${y(value)}`).join('L')}`;
  return frame(
    axes,
    bands
      .filter(({ to }) => to > axes.from)
      .map(({ from, to, kind, label }) =>
        svg(
          'rect',
          {
            class: `band ${kind}`,
            x: `${x(from)}%`,
            width: `${Math.max(x(to) - x(from), 0.3)}%`,
            height: '100%',
          },
          svg('title', {}, label),
        ),
      ),
    svg(
      'svg',
      { viewBox: '0 0 100 100', preserveAspectRatio: 'none' },
      past.length > 0 && svg('path', { class: 'curve', d: path(past) }),
      svg('path', { class: 'curve dashed', d: path(forecast) }),
    ),
    dots.map(([time, value]) => svg('circle', { cx: `${x(time)}%`, cy: `${y(value)}%`, r: 4.5 })),
  );
}
