// The newest status of each resource of a case, from the events that the node reports.

import { clipped } from './dom.js';
import { msOf, plural, short } from './format.js';
import { ago, card, note, table, toned } from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink } from './routes.js';

/** @import { Event, EventList } from 'answers' */

/** The statuses of a case come from its newest 1,000 events, as those of `cybermesh event list --timeline` do. */
export const STATUS_EVENTS = 1000;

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
 * @param {EventList} newest
 */
export function statusCard({ events, next_page_token: hasOlder }) {
  const applied = events
    .toReversed()
    .flatMap(({ event, outcome, producer_name }) =>
      event && outcome.applied
        ? [{ event, producer_name, resource: event.resource || `${event.entity_kind} ${event.entity_value}` }]
        : [],
    );
  applied.sort((a, b) => msOf(a.event.created_at) - msOf(b.event.created_at));
  const newest = new Map(applied.map((one) => [`${one.event.tenant} ${one.resource}`, one]));
  const rows = [...newest.values()].map(({ event, producer_name, resource }) => [
    clipped(resource),
    eventLink(event.id, clipped(statusOf(event))),
    ago(event.created_at),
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
