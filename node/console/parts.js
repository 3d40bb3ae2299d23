// The building blocks that several pages share. `verify.html` embeds this file.

import { h, isolated } from './dom.js';
import { sentence } from './format.js';

/** @import { Content } from './dom.js' */
/** @import { Failure } from './types.js' */
/** @typedef {'ok' | 'warning' | 'failed' | 'neutral'} Tone */

/** Returns the symbol of the surrounding tone, so that no state depends on colour alone. */
export function mark() {
  return h('span', { class: 'mark', 'aria-hidden': 'true' });
}

/** @param {Tone} tone @param {Content[]} content */
export function toned(tone, ...content) {
  return h('span', { class: `toned ${tone}` }, mark(), ...content);
}

/** Returns the conclusion of a page and the lines below it. @param {Content} conclusion @param {Content[]} content */
export function lead(conclusion, ...content) {
  return h('div', { class: 'lead' }, h('h1', {}, conclusion), ...content);
}

/** @param {string | null} title @param {Content[]} content */
export function card(title, ...content) {
  return h('section', { class: 'card' }, title !== null && h('h2', {}, title), ...content);
}

/** @param {Content[]} content */
export function note(...content) {
  return h('p', { class: 'note' }, ...content);
}

/** @param {Content[]} content */
export function nowrap(...content) {
  return h('span', { class: 'nowrap' }, ...content);
}

/** @param {string} text @param {string} fragment */
export function linkButton(text, fragment) {
  return h('a', { class: 'button', href: fragment }, text);
}

/** Returns a row. Narrow screens show each cell beside its label. @param {string[]} columns @param {Content[]} cells */
export function tableRow(columns, cells, key = '') {
  const cell = (/** @type {Content} */ content, /** @type {number} */ index) =>
    h('td', { 'data-label': columns[index] }, h('div', {}, content));
  return h('tr', { 'data-key': key || null }, cells.map(cell));
}

/** @param {string[]} columns @param {HTMLTableSectionElement} body */
export function tableAround(columns, body) {
  return h(
    'table',
    {},
    h(
      'thead',
      {},
      h(
        'tr',
        {},
        columns.map((name) => h('th', { scope: 'col' }, name)),
      ),
    ),
    body,
  );
}

/** @param {string[]} columns @param {Content[][]} rows */
export function table(columns, rows) {
  return tableAround(
    columns,
    h(
      'tbody',
      {},
      rows.map((cells) => tableRow(columns, cells)),
    ),
  );
}

/** Returns a list of labelled values, without the empty ones. @param {[string, Content][]} entries */
export function facts(entries) {
  const filled = entries.filter(([, value]) => value || value === 0);
  return h(
    'dl',
    { class: 'facts' },
    filled.map(([label, value]) => [h('dt', {}, label), h('dd', {}, value)]),
  );
}

/** Returns one entry of a list of the class `figures`. @param {string} label @param {Content} value @param {Content} remark */
export function figure(label, value, remark) {
  return h(
    'div',
    {},
    h('dt', {}, label),
    h('dd', { class: 'value' }, value),
    h('dd', { class: 'note' }, remark),
  );
}

/** Returns a shell command with a button that copies it. `main.js` handles the click. @param {string} text */
export function command(text) {
  const copy = navigator.clipboard && h('button', { type: 'button', 'data-action': 'copy' }, 'Copy');
  return h('div', { class: 'command' }, h('code', {}, text), copy);
}

/** Returns a message of the node or the verifier as a sentence, with its backticks as code. @param {string} text */
export function prose(text) {
  return h(
    'bdi',
    {},
    sentence(text)
      .split(/`([^`]+)`/)
      .map((part, index) => (index % 2 ? h('code', {}, part) : part)),
  );
}

/** Returns the code, the meaning, the detail and the remedy of a failure. @param {Failure} failure */
export function explanation({ code, meaning, detail, remedy }) {
  return [
    h('p', {}, h('strong', { class: 'toned' }, code), ': ', prose(meaning)),
    detail ? h('p', { class: 'muted' }, isolated(detail)) : null,
    remedy ? h('p', {}, prose(remedy)) : null,
  ];
}

/** Returns the box for a request that was refused. @param {Failure} failure */
export function refusalBox(failure) {
  return h('div', { class: 'notice warning', 'data-code': failure.code }, explanation(failure));
}

/** Returns the box that stands in for a value with a failed proof. @param {Failure} failure */
export function failedProof(failure) {
  // The notice above each page already explains another genesis.
  const shown = failure.code === 'genesis.other' ? { ...failure, detail: '', remedy: '' } : failure;
  return h(
    'div',
    { class: 'notice failed', 'data-proof': 'failed', 'data-code': failure.code },
    explanation(shown),
  );
}
