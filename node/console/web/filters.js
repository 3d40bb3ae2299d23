// The form whose fields are the parameters of a page's fragment, so that each filtered page has an address.

import { clipped, h } from './dom.js';
import { number } from './format.js';
import { folded, linkButton, note } from './parts.js';
import { go, href, parseRoute } from './routes.js';

/** @import { Content } from './dom.js' */
/** @import { Route } from './routes.js' */
/** @typedef {[name: string, label: string, hint: string | string[][]]} Field The hint is a placeholder, or the values and texts of a choice. */

/** A table shows 100 rows at a time, because a browser lays out thousands only slowly. */
const ROWS_MAX = 100;

/** @param {Field} field @param {string | null} value */
function control([name, , hint], value) {
  if (typeof hint === 'string')
    return h('input', {
      id: `filter-${name}`,
      name,
      value,
      placeholder: hint,
      autocomplete: 'off',
      autocapitalize: 'off',
      spellcheck: 'false',
    });
  // A link may name a value that the choice lacks, and the form must not hide a filter.
  const choices = value && !hint.some(([known]) => known === value) ? [...hint, [value, value]] : hint;
  return h(
    'select',
    { id: `filter-${name}`, name },
    choices.map(([known, text]) =>
      h('option', { value: known, selected: known === value ? '' : null }, text),
    ),
  );
}

/** Returns the link that removes a filter, if the filter is set. @param {Route} route @param {Field} field */
function chip(route, [name, label, hint]) {
  const value = route.query.get(name);
  if (!value) return null;
  const choice = typeof hint === 'string' ? null : hint.find(([known]) => known === value);
  return h(
    'a',
    { class: 'filter', href: changed(route, { [name]: null, from: null }) },
    h('span', { class: 'unseen' }, 'Remove '),
    `${label}: `,
    clipped(choice?.[1] ?? value),
    h('span', { 'aria-hidden': 'true' }, ' ✕'),
  );
}

/**
 * Returns the form with its first `inline` fields. The others are folded away.
 * @param {Route} route @param {Field[]} fields @param {{inline?: number}} [options] @param {Content[]} controls
 */
export function filterBar(route, fields, { inline = 2 } = {}, ...controls) {
  const labelled = fields.map((field) =>
    h('label', {}, h('span', {}, field[1]), control(field, route.query.get(field[0]))),
  );
  return h(
    'form',
    { class: 'filters', 'aria-label': 'Filters' },
    h(
      'div',
      { class: 'fields' },
      labelled.slice(0, inline),
      h('button', { id: 'filter' }, 'Filter'),
      ...controls,
    ),
    fields.length > inline && folded('More filters', h('div', { class: 'fields' }, labelled.slice(inline))),
    fields.map((field) => chip(route, field)),
  );
}

/** Links to the first page and to the next, whose token becomes the parameter `from`. @param {Route} route @param {string | null} next @param {Content} [summary] */
export function pager(route, next, summary) {
  return h(
    'div',
    { class: 'actions pager', 'data-key': 'pager' },
    summary && note(summary),
    route.query.has('from') && linkButton('First page', changed(route, { from: null })),
    next && linkButton('Next page', changed(route, { from: next })),
  );
}

/**
 * Returns the open page of a list that the browser has in full, and its pager.
 * @template T @param {Route} route @param {T[]} entries @returns {[T[], Content]}
 */
export function paged(route, entries, size = ROWS_MAX) {
  const wanted = Math.floor(Number(route.query.get('from')));
  const first = wanted > 0 && wanted < entries.length ? wanted : 0;
  const end = Math.min(first + size, entries.length);
  const summary = `${number(first + 1)} to ${number(end)} of ${number(entries.length)}`;
  const links = pager(route, end < entries.length ? String(end) : null, summary);
  return [entries.slice(first, end), end - first < entries.length && links];
}

/** Returns the address of the open page with other parameters. @param {Route} route @param {Record<string, string | null>} changes */
export function changed({ page, parts, query }, changes) {
  return href([page, ...parts], { ...Object.fromEntries(query), ...changes });
}

// The document listens, because `patch` carries no listener over.
document.addEventListener('submit', (event) => {
  if (!(event.target instanceof HTMLFormElement && event.target.matches('.filters'))) return;
  event.preventDefault();
  const values = [...new FormData(event.target)].map(([name, value]) => [name, String(value).trim()]);
  go(changed(parseRoute(location.hash), { ...Object.fromEntries(values), from: null }));
});
document.addEventListener('change', ({ target }) => {
  if (target instanceof HTMLSelectElement && target.matches('.filters > .fields select'))
    target.form?.requestSubmit();
});
