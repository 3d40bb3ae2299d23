// The content of evidence, and the links between evidence and the findings that it supports.

import { ApiError } from './api.js';
import { clipped, h, isolated } from './dom.js';
import { short } from './format.js';
import { ago, card, facts, note, table } from './parts.js';
import { lookedUp } from './proof.js';
import { eventLink } from './routes.js';

/** @import { Event } from 'answers' */
/** @import { ItemDetails } from './types.js' */

/** The location is the producer's text, so it is never a link. @param {ItemDetails['details']} details */
export function evidenceCard(details) {
  if (!details?.evidence) return null;
  const { summary, sha256, location } = details.evidence;
  return card(
    'Evidence',
    facts([
      ['Summary', isolated(summary)],
      ['SHA-256', sha256 && h('code', {}, sha256)],
      ['Location', location && h('code', {}, isolated(location))],
    ]),
    location && note('CyberMesh has not fetched the artifact. Compare its hash before you open it.'),
  );
}

/** @param {Event} event @param {Pick<ItemDetails, 'links' | 'has_more_links'> | ApiError | undefined} answer */
export function linksCard(event, answer) {
  const isEvidence = event.type.startsWith('Evidence.');
  const title = isEvidence ? 'Supported findings' : 'Supporting evidence';
  if (answer instanceof ApiError) return card(title, note(`The search has failed: ${answer.message}`));
  if (!answer || (!isEvidence && answer.links.length === 0 && !answer.has_more_links)) return null;

  const rows = answer.links.map((link) => [
    eventLink(link.id, clipped(link.title || short(link.id))),
    clipped(link.type),
    ago(link.time),
    lookedUp(link.producer_name || 'unknown'),
  ]);
  return card(
    title,
    rows.length > 0
      ? table(['Event', 'Type', 'Decided', 'By'], rows)
      : h('p', {}, 'No event that you may read has the same subject, and the id or the case of this one.'),
    note(
      'The node reports these links. The page of each event has its proof.',
      answer.has_more_links && ' Further links may exist.',
    ),
  );
}
