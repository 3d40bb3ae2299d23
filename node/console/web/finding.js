// Finds the event that a person most likely expected to block a subject, and says why it has not.

import { nullFor } from './api.js';
import { isolated, quoted } from './dom.js';
import { findEvents } from './listing.js';
import { eventLink } from './routes.js';

/** @import { Content } from './dom.js' */
/** @import { ItemDetails, ListedEvent } from './types.js' */
/** @import { View } from './view.js' */

/** The search looks at the newest 20 findings, so that a later scan does not hide an exploit. */
const FINDINGS_MAX = 20;
/** Severity 99 means "other", and must not outrank the others. */
const SEVERITY_MAX = 6;

/** @param {ListedEvent} item */
function severityOf({ event }) {
  return event && event.severity_id <= SEVERITY_MAX ? event.severity_id : 0;
}

/**
 * Returns the most severe recent finding. The node chooses it, and the verifier derives `why_no_rule` from proofs.
 * @param {View} view @param {Record<string, string | null>} filter @returns {Promise<ItemDetails | null>}
 */
export async function gravestFinding(view, filter) {
  const found = await findEvents(view, { ...filter, findings: true, page_size: FINDINGS_MAX }).catch(
    nullFor(400, 403),
  );
  const [gravest] = (found?.events ?? []).toSorted((a, b) => severityOf(b) - severityOf(a));
  if (!gravest) return null;

  const result = await (await view.chain()).explained(String(gravest.id), view.signal);
  if (result.proof === 'failed') return null;
  // A lying node could offer the event of a tenant with other policies.
  const isForeign = filter.tenant && result.value.event?.tenant !== filter.tenant;
  return isForeign ? null : result.value;
}

/** A lying node could offer the event of another subject, so the words name any other. @param {ItemDetails} item @param {string} kind @param {string} subject @returns {Content} */
export function despite({ id, event, why_no_rule }, kind, subject) {
  if (!event) return null;
  const named = `${event.entity_kind} ${event.entity_value}`;
  const about = named !== `${kind} ${subject}` && [' about ', quoted(named)];
  return [
    'despite ',
    eventLink(id, quoted(event.title || event.type)),
    about,
    ': ',
    isolated(why_no_rule ?? ''),
  ];
}
