// The pages that list decided items: a case and a block. The node reports the lists without proof; each item has its own proof.

import { ApiError } from './api.js';
import { failedPage, partialNote, proven, reportedList } from './badges.js';
import { clipped, h, quoted } from './dom.js';
import { clock, msOf, number, plural, short } from './format.js';
import { eventsTable } from './listing.js';
import { card, facts, lead, linkButton, note, nowrap, refusalBox, table, toned } from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink, href } from './routes.js';
import { refusalAsValue } from './view.js';

/** @import { Event, EventList } from 'answers' */
/** @import { ListedEvent } from './types.js' */
/** @import { View } from './view.js' */

/** A page lists 50 items of a block. */
const BLOCK_ITEMS = 50;
/** The statuses of a case come from its newest 1,000 events, as those of `cybermesh event list --timeline` do. */
const STATUS_EVENTS = 1000;

/**
 * Returns the label `status`, or else the action in the type. The action `StatusUpdated` names no status, so its JSON payload may name one.
 * @param {Event} event @returns {string}
 */
function statusOf({ labels, type, payload = '' }) {
  const action = type.split('.')[1] ?? type;
  if (labels?.status !== undefined || action !== 'StatusUpdated') return labels?.status ?? action;
  try {
    const { status } = JSON.parse(
      new TextDecoder().decode(Uint8Array.from(atob(payload), (char) => char.charCodeAt(0))),
    );
    return typeof status === 'string' ? status : action;
  } catch {
    return action;
  }
}

/**
 * The producers' times decide which event is the newest, so a delayed or redriven event does not take a status back.
 * @param {ListedEvent[]} events In the order of their decisions. @param {boolean} hasOlder
 */
function statusCard(events, hasOlder) {
  const applied = events.flatMap(({ event, outcome, producer_name }) =>
    event && outcome.applied
      ? [{ event, producer_name, resource: event.resource || `${event.entity_kind} ${event.entity_value}` }]
      : [],
  );
  applied.sort((a, b) => msOf(a.event.created_at) - msOf(b.event.created_at));
  const newest = new Map(applied.map((one) => [`${one.event.tenant} ${one.resource}`, one]));
  const rows = [...newest.values()].map(({ event, producer_name, resource }) => [
    clipped(resource),
    eventLink(event.id, clipped(statusOf(event))),
    nowrap(clock(event.created_at)),
    lookedUp(producer_name || short(event.producer, 8)),
    clipped(event.tenant),
  ]);
  return (
    rows.length > 0 &&
    card(
      'Resources',
      table(['Resource', 'Newest status', 'Updated', 'By', 'Tenant'], rows),
      hasOlder &&
        note(
          toned(
            'warning',
            `The statuses come from the newest ${plural(events.length, 'event')}. Older events may name further resources.`,
          ),
        ),
    )
  );
}

/** @param {View} view */
export function casePage(view) {
  const id = view.route.parts.join('/');
  const from = view.route.query.get('from');
  return view.run(async () => {
    /** @type {EventList} */
    const found = await view.api.json(
      '/v1/events',
      { correlation_id: id, oldest_first: true, page_token: from },
      view.signal,
    );
    const { events, next_page_token: next } = found;
    /** One page of a long timeline lacks the newest statuses. @type {EventList | null} */
    const newest =
      from || next
        ? await view.api.json('/v1/events', { correlation_id: id, page_size: STATUS_EVENTS }, view.signal)
        : null;
    const count = events.length === 0 ? 'no event' : plural(events.length, from ? 'further event' : 'event');
    view.show(
      lead(
        ['Case ', quoted(id), ` has ${next && events.length > 0 ? 'at least ' : ''}${count}.`],
        partialNote(found),
        reportedList(),
      ),
      statusCard(newest?.events.toReversed() ?? events, Boolean(newest?.next_page_token)),
      events.length > 0 && card('Timeline', eventsTable(events, { fold: false })),
      h(
        'div',
        { class: 'actions' },
        next && linkButton('Later events', href(['case', id], { from: next })),
        linkButton('Follow this case live', href(['events'], { correlationId: id })),
      ),
    );
  });
}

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
      lead(
        `Block ${number(height)} decided ${decision.items === 0 ? 'no item' : plural(decision.items, 'item')} at ${clock(decision.time)}.`,
        proven(result, { past: true }),
      ),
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
      listing instanceof ApiError && card('Items', refusalBox(listing)),
      items.length > 0 && card('Items', eventsTable(items, { fold: false })),
      h(
        'div',
        { class: 'actions' },
        next_page_token && linkButton('Further items', href(['block', height], { from: next_page_token })),
        height > 1 && linkButton('Previous block', href(['block', height - 1])),
        linkButton('Next block', href(['block', height + 1])),
      ),
    );
  });
}
