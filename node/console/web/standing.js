// Says in a list whether a subject is blocked now. The node reports it without proof, and the subject's page proves it.

import { h, patch } from './dom.js';
import { pause } from './local.js';
import { KINDS, href } from './routes.js';

/** @import { Event, Subject } from 'answers' */
/** @import { View } from './view.js' */

/** A row is looked up again after 30 s, so that it follows expiries and lifts. */
const AGE_MS_MAX = 30_000;
/** A round of lookups ends after 2 s, and the pause after it is twice as long, so that a flood of subjects spares the node. */
const ROUND_MS_MAX = 2000;
const PAUSE_MS_MIN = 500;

/** Returns the node's answer, or null. @param {View} view @param {string} kind @param {string} value @param {string} [tenant] @returns {Promise<Subject | null>} */
export function askAbout({ api, signal }, kind, value, tenant) {
  return api.json(`/v1/subjects/${encodeURIComponent(value)}`, { kind, tenant }, signal).catch(() => null);
}

/** @param {Subject} answer */
function stateOf({ rule, blocked, hosts, pending_rules }) {
  if (!rule) return pending_rules.length > 0 ? 'pending' : 'not blocked';
  if (!blocked) return rule.action === 'quarantine' ? 'in quarantine' : 'allowed';
  return hosts && hosts.blocking < Number(hosts.all) ? 'blocked on some hosts' : 'blocked';
}

/** @param {Subject | null | undefined} answer @param {string} kind @param {string} value @param {string} [tenant] */
export function standingLink(answer, kind, value, tenant) {
  const look = `chip ${answer?.blocked ? 'failed' : 'neutral'}`;
  const link = href(['subject', kind, value], { tenant: tenant ?? null });
  return h('a', { class: look, href: link }, answer ? stateOf(answer) : 'unknown');
}

/** Returns an empty cell for `followStandings`. @param {Event} event @param {number} height The height of the event. */
export function standingCell({ entity_kind, entity_value, tenant }, height) {
  const subject = JSON.stringify([entity_kind, entity_value, tenant]);
  return KINDS.includes(entity_kind) && h('span', { 'data-subject': subject, 'data-height': height });
}

/** Keeps the cells below `root` filled, from the top, until the user leaves the page. @param {View} view @param {HTMLElement} root */
export async function followStandings(view, root) {
  /** @type {Map<string, {answer: Subject | null, atMs: number, height: number}>} */
  let known = new Map();
  for (; !view.signal.aborted; await view.visible()) {
    const began = performance.now();
    const cells = [...root.querySelectorAll('span')].filter(({ dataset }) => dataset.subject);
    const shown = new Set(cells.map(({ dataset }) => dataset.subject));
    known = new Map([...known].filter(([key]) => shown.has(key)));

    for (const cell of cells) {
      const [key, height] = [String(cell.dataset.subject), Number(cell.dataset.height)];
      const [kind, value, tenant] = JSON.parse(key);
      const last = known.get(key);
      // A later event may have caused a rule.
      const isStale = !last || last.height < height || began - last.atMs > AGE_MS_MAX;
      if (isStale && performance.now() - began < ROUND_MS_MAX)
        known.set(key, {
          answer: await askAbout(view, kind, value, tenant),
          atMs: performance.now(),
          height,
        });
      const found = known.get(key);
      if (found) patch(cell, standingLink(found.answer, kind, value, tenant));
    }
    await pause(Math.max(PAUSE_MS_MIN, 2 * (performance.now() - began)));
  }
}
