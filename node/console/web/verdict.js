// An analyst's verdict on one finding: the buttons that give it, and the one that was given.

import { verdictActions } from './act.js';
import { ApiError } from './api.js';
import { h } from './dom.js';
import { short } from './format.js';
import { findEvents } from './listing.js';
import { ago, failedProof, note, pageHead, toned } from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink } from './routes.js';

/** @import { Event } from 'answers' */
/** @import { Content } from './dom.js' */
/** @import { ItemDetails, Result } from './types.js' */
/** @import { View } from './view.js' */

/** The types that are no findings, as in `proto/src/event_type.rs`. */
const NO_FINDING = /^((Rule|Verdict|Evidence|Agent)\.|(Person\.Erase|Source\.Report)\.v1$)/;
const VERDICTS = new Map([
  ['Verdict.Confirm.v1', 'Confirmed'],
  ['Verdict.Refute.v1', 'Refuted'],
  ['Verdict.FalsePositive.v1', 'Marked as a false positive'],
]);
const ACCEPTED = ['event.applied', 'event.applied_late', 'verdict.recorded'];

/** @param {ItemDetails} item */
export function isFinding({ event, outcome }) {
  return Boolean(event && outcome.applied && !NO_FINDING.test(event.type));
}

/**
 * Returns the newest verdict on a finding. The verdict is proven, but the node could leave a newer one out.
 * @param {View} view @param {Event} finding @param {string} since The time of the finding's decision.
 * @returns {Promise<Result<ItemDetails> | null>}
 */
export async function newestVerdict(view, { id, tenant, entity_kind: kind, entity_value: subject }, since) {
  const resource = `urn:cybermesh:event:${id}`;
  const filter = { tenant, kind, subject, resource, since, type: [...VERDICTS.keys()], outcome: ACCEPTED };
  const { events, next_page_token } = await findEvents(view, { ...filter, page_size: 1 });
  if (events.length === 0 && next_page_token) throw new Error('the search has reached its limit');
  if (events.length === 0) return null;

  const result = await (await view.chain()).item(String(events[0].id), view.signal);
  if (result.proof === 'failed') return result;
  const { event, outcome } = result.value;
  const isAbout = event?.resource === resource && event.tenant === tenant && VERDICTS.has(event.type);
  if (!isAbout || !ACCEPTED.includes(outcome.code))
    throw new Error('the listed verdict is not about this event');
  return result;
}

/** @param {Result<ItemDetails> | ApiError | null | undefined} found @returns {Content} */
function describe(found) {
  if (found === undefined) return note('Looking for a verdict…');
  if (found === null) return note('No verdict yet, as the node reports.');
  if (found instanceof ApiError) return note(toned('warning', `The verdict is unknown (${found.code}).`));
  if (found.proof === 'failed') return failedProof(found.failure);

  const { id, event, time, producer_name } = found.value;
  const analyst = lookedUp(producer_name || short(event?.producer ?? ''));
  const words = h('strong', {}, VERDICTS.get(event?.type ?? ''));
  return h(
    'p',
    {},
    words,
    ' by ',
    analyst,
    ' ',
    ago(time),
    '. ',
    eventLink(id, 'Receipt'),
    ' ',
    h('span', { class: 'note' }, 'The node reports no newer verdict.'),
  );
}

/** @param {Event} finding @param {Result<ItemDetails> | ApiError | null | undefined} found @returns {Content} */
export function verdictBar(finding, found) {
  return h('div', { 'data-key': 'judgement' }, pageHead(describe(found), verdictActions(finding)));
}
