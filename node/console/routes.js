// Translates between fragments and pages, and finds the page for a search text.

import { ApiError } from './api.js';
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

/** @param {string} fragment @returns {Route} */
export function parseRoute(fragment) {
  const [, path = '', query = ''] = /^#?\/?([^?]*)\??(.*)$/s.exec(fragment) ?? [];
  try {
    const [page, ...parts] = path.split('/').map(decodeURIComponent);
    return { page: page || 'overview', parts, query: new URLSearchParams(query) };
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
  const name = [show(kind), ' ', show(value)];
  if (kind === 'agent' && value) return h('a', { href: href(['agents'], { filter: value }) }, name);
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
  if (KINDS.includes(named)) return { kind: named, value: rest, certain: true };
  const address = /^(?:\d+(?:\.\d+){3}|[\da-f]*:[\da-f]*:[\da-f:.]*)(\/\d+)?$/i.exec(text);
  if (address) return { kind: address[1] ? 'cidr' : 'ip', value: text, certain: true };
  if (/^(?:[\da-f]{40}|(?:[\da-f]{32}){1,4})$/i.test(text))
    return { kind: 'file', value: text, certain: false };
  return { kind: /^[\w-]+(\.[\w-]+)+\.?$/.test(text) ? 'host' : 'user', value: text, certain: false };
}

/** Returns the fragment for a search text. The node's index decides if the text is ambiguous. @param {Api} api @param {string} text */
export async function search(api, text) {
  const id = parseHash(text);
  if (id) return href(['event', id]);
  const [, named, rest = ''] = /^(case|event|block|height)[ :]\s*(.+)$/s.exec(text) ?? [];
  if (named === 'case' || named === 'event') return href([named, rest]);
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
    if (await exists({ correlation_id: text })) return href(['case', text]);
    for (const candidate of new Set([kind, 'user', 'host', 'service', 'process', 'device'])) {
      if (await exists({ kind: candidate, subject: value })) return href(['subject', candidate, value]);
    }
  } catch (error) {
    // The subject page reports why the node does not answer.
    if (!(error instanceof ApiError)) throw error;
  }
  return href(['subject', kind, value]);
}
