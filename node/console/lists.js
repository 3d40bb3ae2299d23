// Fetches the lists that are too large for the proof of an answer.
//
// This module accepts nothing. If the verifier refuses a page, the module stops asking, and the operation that gets
// the pages reports the failure.

import { ApiError } from './api.js';

/** @import { Api } from './api.js' */
/** @import { Verifier } from './verifier.js' */

/** A node keeps a height only for seconds, so a read of several requests begins at most three times. */
const ATTEMPTS_MAX = 3;
/** Four lists are fetched at a time, which leaves the browser two connections for the rest of a page. */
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
      if (attempt === ATTEMPTS_MAX || !(error instanceof ApiError && error.code === 'api.pruned'))
        throw error;
    }
  }
}

/**
 * Returns the lists that the verifier has named as missing, in the form of a proof's `lists`.
 * @param {Api} api
 * @param {Verifier} verifier
 * @param {{height: number, missing: {subtree: string, kind: string, scope: string}[]}} wanted
 * @param {AbortSignal} [signal]
 */
export async function fetchLists(api, verifier, { height, missing }, signal) {
  /** @param {typeof missing[number]} list */
  async function fetchList({ subtree, kind, scope }) {
    /** @type {unknown[]} */
    let rows = [];
    for (let from = null; ;) {
      /** @type {any} */
      const reply = await api.json(
        `/v1/subtrees/${kind}/${encodeURIComponent(scope)}`,
        { height, from },
        signal,
      );
      rows = rows.concat(reply.rows);
      const next = verifier.call('next_page', { subtree, received: rows.length, reply });
      if (!next.ok || !next.value) return { subtree, entry: reply.entry, rows };
      from = next.value;
    }
  }

  const lists = [];
  while (missing.length > 0)
    lists.push(...(await Promise.all(missing.splice(0, PARALLEL_MAX).map(fetchList))));
  return lists;
}
