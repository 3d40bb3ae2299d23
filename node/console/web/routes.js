// Translates between fragments and pages, and finds the page for a search text.

import { ApiError, nullFor } from './api.js';
import { h, isolated } from './dom.js';
import { number, parseHash } from './format.js';

/** @import { Api } from './api.js' */
/** @import { Content } from './dom.js' */
/** @typedef {{page: string, parts: string[], query: URLSearchParams}} Route */

/** The kinds of subjects that have a score. */
export const KINDS = [
  'ip',
  'cidr',
  'host',
  'user',
  'service',
  'process',
  'file',
  'device',
  'producer',
  'validator',
];

const ADDRESS = /^(?:\d+(?:\.\d+){3}|[\da-f]*:[\da-f]*:[\da-f:.]*)(\/\d+)?$/i;
const HOST = /^[\w-]+(\.[\w-]+)+\.?$/;

/** Opens a page, or loads the open one again. @param {string} fragment */
export function go(fragment) {
  if (fragment === location.hash) dispatchEvent(new HashChangeEvent('hashchange'));
  else location.hash = fragment;
}

/** Returns the address or host in a pasted text, without URL, port, brackets and `[.]`. Other text stays. @param {string} text */
export function bareAddress(text) {
  const bare = text
    .replace(/[[(]([.:])[\])]/g, '$1')
    .replace(/^[a-z]+:\/\/([^/?#]+).*$/i, '$1')
    .replace(/^\[([^\]]+)\](?::\d+)?$/, '$1')
    .replace(/^([^:]+):\d+$/, '$1');
  return ADDRESS.test(bare) || HOST.test(bare) ? bare : text;
}

/** @param {string} fragment @returns {Route} */
export function parseRoute(fragment) {
  const [, path = '', query = ''] = /^#?\/?([^?]*)\??(.*)$/s.exec(fragment) ?? [];
  try {
    const [page, ...parts] = path.split('/').map(decodeURIComponent);
    return { page: page || 'now', parts, query: new URLSearchParams(query) };
  } catch {
    return { page: 'unknown', parts: [], query: new URLSearchParams() };
  }
}

/** @param {(string | number)[]} parts @param {Record<string, string | null>} [query] */
export function href(parts, query = {}) {
  const given = Object.entries(query).flatMap(([name, value]) => (value ? [[name, value]] : []));
  return `#/${parts.map(encodeURIComponent).join('/')}${given.length > 0 ? `?${new URLSearchParams(given)}` : ''}`;
}

/** @param {string} kind @param {string} value @param {string | null} [tenant] */
export function subjectLink(kind, value, tenant = null, show = isolated) {
  // An address shows its kind by its form.
  const name =
    ADDRESS.test(value) && ['ip', 'cidr'].includes(kind) ? [show(value)] : [show(kind), ' ', show(value)];
  if (kind === 'agent' && value) return h('a', { href: href(['fleet'], { filter: value }) }, name);
  return KINDS.includes(kind) && value
    ? h('a', { href: href(['subject', kind, value], { tenant }) }, name)
    : name;
}

/** Returns the tenant of a scope, or null for `*`. @param {string} scope */
export function tenantOf(scope) {
  return scope === '*' ? null : scope.split('/')[0];
}

/** @param {string} id @param {Content} text */
export function eventLink(id, text) {
  return h('a', { href: href(['event', id]) }, text);
}

/** @param {number} height */
export function blockLink(height, text = number(height)) {
  return h('a', { href: href(['block', height]) }, text);
}

/**
 * Reads `user mallory` or `user:mallory`. Without a kind, the form of the text suggests one.
 * @param {string} text @returns {{kind: string, value: string, certain: boolean}}
 */
export function guessSubject(text) {
  const [, named = '', rest = ''] = /^([a-z]+)[ :]\s*(.+)$/s.exec(text) ?? [];
  if (KINDS.includes(named))
    return {
      kind: named,
      value: ['ip', 'cidr', 'host'].includes(named) ? bareAddress(rest) : rest,
      certain: true,
    };
  const value = bareAddress(text);
  const address = ADDRESS.exec(value);
  if (address) return { kind: address[1] ? 'cidr' : 'ip', value, certain: true };
  if (/^(?:[\da-f]{40}|(?:[\da-f]{32}){1,4})$/i.test(text))
    return { kind: 'file', value: text, certain: false };
  return { kind: HOST.test(value) ? 'host' : 'user', value, certain: false };
}

/** Returns the fragment for a search text. The node's index decides if the text is ambiguous. @param {Api} api @param {string} text */
export async function search(api, text) {
  const id = parseHash(text);
  if (id) return href(['event', id]);
  const [, named, rest = ''] = /^(case|event|block|height)[ :]\s*(.+)$/s.exec(text) ?? [];
  if (named === 'case') return href(['events'], { correlation_id: rest });
  if (named === 'event') return href([named, rest]);
  const digits = (named ? rest : text).replaceAll(',', '');
  if (/^\d{1,15}$/.test(digits)) return href(['block', Number(digits)]);
  const { kind, value, certain } = guessSubject(text);
  if (certain) return href(['subject', kind, value]);
  const exists = (/** @type {Record<string, string>} */ query) =>
    api.json('/v1/events', { ...query, page_size: 1 }).then(
      (found) => found.events?.length > 0,
      (error) => {
        if (error instanceof ApiError && (error.status === 400 || error.status === 403)) return false;
        throw error;
      },
    );
  try {
    if (await exists({ correlation_id: text })) return href(['events'], { correlation_id: text });
    for (const candidate of new Set([kind, 'user', 'host', 'service', 'process', 'device'])) {
      if (await exists({ kind: candidate, subject: value })) return href(['subject', candidate, value]);
    }
    if (await exists({ label: `target=${text}` })) return href(['events'], { target: text, since: '30d' });
    // A word that names no known subject is a part of a title. A subject may have a rule, but no event.
    const titles = href(['events'], { title: text, since: '30d' });
    if (await exists({ title: text })) return titles;
    const subject = await api
      .json(`/v1/subjects/${encodeURIComponent(value)}`, { kind })
      .catch(nullFor(400, 403, 404));
    if (kind === 'user' && !subject?.rule) return titles;
  } catch (error) {
    // The subject page reports why the node does not answer.
    if (!(error instanceof ApiError)) throw error;
  }
  return href(['subject', kind, value]);
}
