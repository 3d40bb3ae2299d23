// The form whose fields are the parameters of a page's fragment, so that each filtered page has an address.

import { h } from './dom.js';
import { href } from './routes.js';

/** @import { Route } from './routes.js' */
/** @typedef {[name: string, label: string, hint: string | string[][]]} Field The hint is a placeholder, or the values and texts of a choice. */

/** @param {Field} field @param {string | null} value */
function control([name, , hint], value) {
  if (typeof hint === 'string')
    return h('input', {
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
    { name },
    choices.map(([known, text]) =>
      h('option', { value: known, selected: known === value ? '' : null }, text),
    ),
  );
}

/** @param {Route} route @param {Field[]} fields @param {string} action The text of the button. */
export function filterForm({ page, query }, fields, action) {
  const form = h(
    'form',
    { class: 'fields', 'aria-label': 'Filters' },
    fields.map((field) => h('label', {}, field[1], control(field, query.get(field[0])))),
    h('button', { class: 'primary' }, action),
  );
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    const fragment = href(
      [page],
      Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value).trim()])),
    );
    // An unchanged form loads the page again.
    if (fragment === location.hash) dispatchEvent(new HashChangeEvent('hashchange'));
    else location.hash = fragment;
  });
  return form;
}

/** Returns the address of the open page with other parameters. @param {Route} route @param {Record<string, string | null>} changes */
export function changed({ page, query }, changes) {
  return href([page], { ...Object.fromEntries(query), ...changes });
}
