// The payload of an event, with JSON laid out for reading.

import { h, isolated } from './dom.js';
import { plural } from './format.js';
import { note, panel } from './parts.js';

/** @import { Event } from 'answers' */
/** @import { ItemDetails } from './types.js' */

/** The page shows the first 16,384 characters of a payload. The receipt has all of it. */
const PAYLOAD_CHARS_MAX = 16_384;
/** Deeper levels get no further indentation, which bounds the size of a hostile payload's layout. */
const INDENTS_MAX = 12;
/** A string, an empty object or array, a bracket or separator, or any other value. */
const TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/gs;

/** @param {string} text */
function isJson(text) {
  try {
    return typeof JSON.parse(text) === 'object';
  } catch {
    return false;
  }
}

/** Changes only the white space. Parsing and printing would round large numbers, and hide a repeated key. @param {string} json */
export function indented(json) {
  let depth = 0;
  const newline = () => `\n${'  '.repeat(Math.min(depth, INDENTS_MAX))}`;
  let text = '';
  for (const [token] of json.matchAll(TOKEN)) {
    if (token === '}' || token === ']') {
      depth -= 1;
      text += newline();
    }
    text += token === ':' ? ': ' : token;
    if (token === '{' || token === '[') depth += 1;
    if (token === '{' || token === '[' || token === ',') text += newline();
  }
  return text;
}

/** @param {Event} event @param {ItemDetails['details']} details */
export function payloadCard({ payload, encryption, content_type }, details) {
  if (!payload) return null;
  const raw = details?.payload_text ?? '';
  const whole = isJson(raw) ? indented(raw) : raw;
  const shown = whole.slice(0, PAYLOAD_CHARS_MAX);
  const lines = shown.split('\n').map((line) => h('div', {}, isolated(line)));
  return panel(
    'Payload',
    note(
      plural(atob(payload).length, 'byte'),
      encryption && [', encrypted for ', isolated(encryption.reader)],
      shown !== whole && ', shortened here',
      content_type && [' · ', isolated(content_type)],
    ),
    shown &&
      h(
        'div',
        { class: 'mono payload', tabindex: 0, role: 'group', 'aria-label': 'Text of the payload' },
        lines,
      ),
  );
}
