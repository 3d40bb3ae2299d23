// Fetches the pages from which the verifier proves a list of rules complete.
//
// This module accepts nothing. If the verifier refuses a page, the module stops asking, and the operation that gets
// the pages reports the failure.

import { ApiError } from './api.js';

/** @import { Api } from './api.js' */
/** @import { Verifier } from './verifier.js' */

/**
 * Fetches the names of all tenants, and the rules of `*` and of each tenant that the client may read, at one height.
 * @param {Api} api
 * @param {Verifier} verifier
 * @param {{tenant?: string|null, height?: number}} wanted The default is every tenant of the client, at the newest height.
 * @param {AbortSignal} [signal]
 */
export async function fetchRules(api, verifier, { tenant, height }, signal) {
  /** @param {'tenants'|'rules'} kind @param {string} scope */
  async function fetchPages(kind, scope) {
    const pages = [];
    let received = 0;
    /** @type {string|null} */
    let from = null;
    do {
      /** @type {any} */
      const reply = await api.json(`/v1/subtrees/${kind}/${encodeURIComponent(scope)}`, { height, from }, signal);
      pages.push(reply);
      received += reply.rows?.length ?? 0;
      const next = verifier.call('next_page', { kind, scope, received, reply });
      from = next.ok ? next.value.from : null;
      if (next.ok) height ??= next.value.height;
    } while (from);
    return pages;
  }

  const tenants = await fetchPages('tenants', '*');
  const names = verifier.call('tenants', { tenants });
  if (!names.ok) return { tenants };
  const scopes = new Map([['*', await fetchPages('rules', '*')]]);
  if (tenant && tenant !== '*') {
    scopes.set(tenant, await fetchPages('rules', tenant));
  } else {
    for (const name of await grantedTenants(api, names.value, signal)) {
      try {
        scopes.set(name, await fetchPages('rules', name));
      } catch (error) {
        // A grant may lack the permission `rules`. The page names the tenants that its list covers.
        if (!(error instanceof ApiError && error.status === 403)) throw error;
      }
    }
  }
  return { tenants, scopes: Object.fromEntries(scopes) };
}

/**
 * Returns the tenants for which the client has a grant. Asking for the others would fill the audit log with refusals.
 * @param {Api} api
 * @param {string[]} names
 * @param {AbortSignal} [signal]
 */
async function grantedTenants(api, names, signal) {
  const grants = String((await api.json('/v1/identity', {}, signal)).grants);
  const isGranted = (/** @type {string} */ name) => grants.includes(` of tenant ${name},`);
  return isGranted('*') ? names : names.filter(isGranted);
}
