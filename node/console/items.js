// The pages that list decided items: a case and a block. The node reports the lists without proof; each item has its own proof.

import { ApiError } from './api.js';
import { failedPage, outcomeName, proven, reportedList, severity } from './badges.js';
import { clipped, h, quoted } from './dom.js';
import { clock, number, plural } from './format.js';
import { card, facts, lead, linkButton, nowrap, refusalBox, table } from './parts.js';
import { blockLink, eventLink, href, subjectLink } from './routes.js';
import { refusalAsValue } from './view.js';

/** @import { Content } from './dom.js' */
/** @import { Item, Search, StreamedEvent } from './types.js' */
/** @import { View } from './view.js' */

/** A page lists 50 items of a block. */
const BLOCK_ITEMS = 50;
export const ITEM_COLUMNS = ['Severity', 'Type', 'Subject', 'Tenant', 'Outcome'];

/** @param {Item | StreamedEvent} item @returns {Content[]} */
export function itemCells(item) {
  const { id, outcome, event } = item;
  const link = id ? eventLink(id, clipped(outcomeName(outcome))) : outcomeName(outcome);
  if (!event) return [null, h('span', { class: 'muted' }, clipped('kind' in item ? item.kind : 'rejected event')), null, null, link];
  return [severity(event.severity_id), clipped(event.type), subjectLink(event.entity_kind, event.entity_value, null, clipped), clipped(event.tenant), link];
}

/** @param {View} view */
export function casePage(view) {
  const id = view.route.parts.join('/');
  const from = view.route.query.get('from');
  return view.run(async () => {
    /** @type {Search} */
    const { events, next, oldest_items } = await view.api.json('/v1/events', { correlation_id: id, from }, view.signal);
    const count = events.length === 0 ? 'no event' : plural(events.length, from ? 'further event' : 'event');
    const rows = events.map((item) => [nowrap(clock(item.event?.created_at_ms)), item.height ? blockLink(item.height) : null, ...itemCells(item)]);
    view.show(
      lead(['Case ', quoted(id), ` has ${next && events.length > 0 ? 'at least ' : ''}${count}.`],
        oldest_items > 1 && h('p', {}, `The node has pruned the events below height ${number(oldest_items)}.`),
        reportedList()),
      rows.length > 0 && card(null, table(['Signed', 'Block', ...ITEM_COLUMNS], rows)),
      h('div', { class: 'actions' },
        next && linkButton('Later events', href(['case', id], { from: next })),
        linkButton('Follow this case live', href(['events'], { correlationId: id }))));
  });
}

/** @param {View} view */
export function blockPage(view) {
  const [text = ''] = view.route.parts;
  const from = Number(view.route.query.get('from')) || 0;
  return view.run(async () => {
    if (!/^([1-9]\d{0,14}|newest)$/.test(text)) return view.show(lead('This is not the height of a block.', h('p', {}, 'Heights begin at 1.')));
    const chain = await view.chain();
    const wanted = Number(text) || 0;
    const listing = await chain.block(wanted, { from, items: BLOCK_ITEMS }, view.signal).catch(refusalAsValue);
    if (listing instanceof ApiError && listing.status !== 403) throw listing;
    // A client that may not read the items may still read the decision.
    const result = listing instanceof ApiError ? await chain.block(wanted, { items: 0 }, view.signal) : listing;
    if (result.proof === 'failed') return view.show(failedPage(result.failure));
    const { decision, header, items } = result.value;
    const { height } = decision;
    const hash = (/** @type {string} */ digits) => h('code', {}, digits);
    const end = (items.at(-1)?.index ?? Infinity) + 1;
    view.show(
      lead(`Block ${number(height)} decided ${decision.items === 0 ? 'no item' : plural(decision.items, 'item')} at ${clock(decision.time_ms)}.`, proven(result, { past: true })),
      card('Decision', facts([
        ['Proposer', header?.proposer],
        ['Epoch and view', `epoch ${number(decision.epoch)}, view ${number(decision.view)}`],
        ['Batches', header && number(header.batches)],
        ['Hash', hash(decision.hash)],
        ['Previous', hash(decision.previous)],
        ['Block', hash(decision.block)],
        ['Root of items', hash(decision.tx_root)],
        ['Root of state', hash(decision.state_root)],
      ])),
      listing instanceof ApiError && card('Items', refusalBox(listing)),
      items.length > 0 && card('Items',
        reportedList(),
        table(['Number', ...ITEM_COLUMNS], items.map((item) => [number(item.index + 1), ...itemCells(item)]))),
      h('div', { class: 'actions' },
        end < decision.items && linkButton('Further items', href(['block', height], { from: String(end) })),
        height > 1 && linkButton('Previous block', href(['block', height - 1])),
        linkButton('Next block', href(['block', height + 1]))));
  });
}
