// Fetches the pages from which the verifier proves lists of rules and agents complete.
//
// This module accepts nothing. If the verifier refuses a page, the module stops asking, and the operation that gets
// the pages reports the failure.

import { ApiError, nullFor } from './api.js';

/** @import { Api } from './api.js' */
/** @import { Verifier } from './verifier.js' */

/** A node keeps a height only for seconds, so a read of several requests begins at most three times. */
const ATTEMPTS_MAX = 3;
/** The rules of four paths are fetched at a time, which leaves the browser two connections for the rest of a page. */
const PARALLEL_MAX = 4;

/**
 * Runs `read`, and begins again if the node has meanwhile pruned its height.
 * @template T
 * @param {() => Promise<T>} read
 */
export async function atOneHeight(read) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await read();
    } catch (error) {
      if (attempt === ATTEMPTS_MAX || !(error instanceof ApiError && error.code === 'api.pruned')) throw error;
    }
  }
}

/**
 * Fetches the names of all tenants, and the rules or agents of each tenant that the client may read, at one height.
 * The rules include those of `*` and of each path.
 * @param {Api} api
 * @param {Verifier} verifier
 * @param {{rules?: boolean, agents?: boolean, tenant?: string|null, height?: number}} wanted The default is every
 *   tenant of the client, at the newest height.
 * @param {AbortSignal} [signal]
 */
export async function fetchLists(api, verifier, { rules, agents, tenant, height }, signal) {
  /** @param {'tenants'|'scopes'|'rules'|'agents'} kind @param {string} scope */
  async function fetchPages(kind, scope) {
    const pages = [];
    let received = 0;
    /** @type {string|null} */
    let from = null;
    do {
      /** @type {any} */
      const reply = await api.json(`/v1/subtrees/${kind}/${encodeURIComponent(scope)}`, { height, from }, signal);
      // The decision of the tenants proves every list, and a copy for each path would take much memory.
      pages.push(kind === 'rules' ? { ...reply, decision: null } : reply);
      received += reply.rows?.length ?? 0;
      const next = verifier.call('next_page', { kind, scope, received, reply });
      from = next.ok ? next.value.from : null;
      if (next.ok) height ??= next.value.height;
    } while (from);
    return pages;
  }

  /** Returns the kind, the scope and the pages of each list of a tenant. @param {string} name */
  async function fetchTenant(name) {
    /** @type {['scopes'|'rules'|'agents', string, any[]][]} */
    const found = agents ? [['agents', name, await fetchPages('agents', name)]] : [];
    if (!rules) return found;
    const pages = await fetchPages('scopes', name);
    found.push(['scopes', name, pages]);
    const paths = verifier.call('paths', { tenant: name, pages });
    /** @type {string[]} */
    const scopes = [name, ...(paths.ok ? paths.value : [])];
    while (scopes.length > 0) {
      await Promise.all(scopes.splice(0, PARALLEL_MAX).map(async (scope) => found.push(['rules', scope, await fetchPages('rules', scope)])));
    }
    return found;
  }

  // A tenant may have the name of a property that every ordinary object inherits.
  const lists = { tenants: await fetchPages('tenants', '*'), scopes: Object.create(null), rules: Object.create(null), agents: Object.create(null) };
  const names = verifier.call('tenants', lists);
  if (!names.ok) return lists;
  if (rules) lists.rules['*'] = await fetchPages('rules', '*');
  const isChosen = tenant && tenant !== '*';
  for (const name of isChosen ? [tenant] : await grantedTenants(api, names.value, signal)) {
    // A grant may lack the permission `rules`. The page names the tenants that its list covers.
    const found = await (isChosen ? fetchTenant(name) : fetchTenant(name).catch(nullFor(403)));
    for (const [kind, scope, pages] of found ?? []) lists[kind][scope] = pages;
  }
  return lists;
}

/**
 * Returns the tenants for which the client has a grant. Asking for the others would fill the audit log with refusals.
 * @param {Api} api
 * @param {string[]} names
 * @param {AbortSignal} [signal]
 */
async function grantedTenants(api, names, signal) {
  const { tenants } = await api.json('/v1/identity', {}, signal);
  return names.filter((name) => tenants.includes('*') || tenants.includes(name));
}
