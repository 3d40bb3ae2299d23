// One block: its decision and its items.

import { ApiError } from './api.js';
import { failedPage, proven } from './badges.js';
import { h } from './dom.js';
import { pager } from './filters.js';
import { clock, number, plural } from './format.js';
import { eventsTable } from './listing.js';
import { card, facts, lead, linkButton, pageHead, refusalBox } from './parts.js';
import { href } from './routes.js';
import { refusalAsValue } from './view.js';

/** @import { View } from './view.js' */

/** A page lists 50 items of a block. */
const BLOCK_ITEMS = 50;

/** @param {View} view */
export function blockPage(view) {
  const [text = ''] = view.route.parts;
  const from = Number(view.route.query.get('from')) || 0;
  return view.run(async () => {
    if (!/^([1-9]\d{0,14}|newest)$/.test(text))
      return view.show(lead('This is not the height of a block.', h('p', {}, 'Heights begin at 1.')));
    const chain = await view.chain();
    const wanted = Number(text) || 0;
    const listing = await chain
      .block(wanted, { page_token: String(from), page_size: BLOCK_ITEMS }, view.signal)
      .catch(refusalAsValue);
    if (listing instanceof ApiError && listing.status !== 403) throw listing;
    // A client that may not read the items may still read the decision.
    const result =
      listing instanceof ApiError ? await chain.block(wanted, { page_size: 0 }, view.signal) : listing;
    if (result.proof === 'failed') return view.show(failedPage(result.failure));
    const { decision, header, items, next_page_token } = result.value;
    const { height } = decision;
    const hash = (/** @type {string} */ digits) => h('code', {}, digits);
    view.show(
      pageHead(
        lead(
          `Block ${number(height)} decided ${decision.items === 0 ? 'no item' : plural(decision.items, 'item')} at ${clock(decision.time)}.`,
          proven(result, { past: true }),
        ),
        height > 1 && linkButton('Previous block', href(['block', height - 1])),
        linkButton('Next block', href(['block', height + 1])),
      ),
      listing instanceof ApiError && card('Items', refusalBox(listing)),
      items.length > 0 &&
        card('Items', eventsTable(items, { fold: false }), pager(view.route, next_page_token)),
      card(
        'Decision',
        facts([
          ['Proposer', header?.proposer],
          ['Epoch and view', `epoch ${number(decision.epoch)}, view ${number(decision.view)}`],
          ['Batches', header && number(header.batches.length)],
          ['Hash', hash(decision.hash)],
          ['Previous', hash(decision.previous)],
          ['Block', hash(decision.block)],
          ['Root of items', hash(decision.tx_root)],
          ['Root of state', hash(decision.state_root)],
        ]),
      ),
    );
  });
}
