// Fetches the lists that are too large for the proof of an answer, and passes them to a worker.
//
// This module accepts nothing. If the verifier refuses a page, the module stops asking, and the operation that gets
// the pages reports the failure.

import { ApiError, invalidReply } from './api.js';

/** @import { Api } from './api.js' */
/** @import { Call, Verifier, VerifierAnswer } from './verifier.js' */

/** A node keeps a height only for seconds, so a read of several requests begins at most three times. */
const ATTEMPTS_MAX = 3;
/** Three lists are fetched at a time, which leaves one read for the rest of a page. */
const PARALLEL_MAX = 3;
/** Rows are checked only at the end, so these limits stop a node that sends junk. Both are ample for 100,000 rules. */
const FETCH_MS = 120_000;
const FETCHED_CHARS_MAX = 256 * 1024 * 1024;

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
  const deadline = Date.now() + FETCH_MS;
  let chars = 0;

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
      chars += JSON.stringify(reply).length;
      if (chars > FETCHED_CHARS_MAX || Date.now() > deadline)
        throw invalidReply('the proof is too large, or arrives too slowly');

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

/** The only policy for trusted types. It names one script, whatever its input. @type {any} */
let workerPolicy;

/** Returns null if the browser or the content security policy forbids the worker. */
function startWorker() {
  const only = { createScriptURL: () => '/console/worker.js' };
  try {
    workerPolicy ??= /** @type {any} */ (globalThis).trustedTypes?.createPolicy('worker', only) ?? only;
    return new Worker(workerPolicy.createScriptURL(''), { type: 'module' });
  } catch {
    return null;
  }
}

/**
 * Runs a long call in a copy of the verifier, whose end frees the memory. Without a worker, the page runs the call.
 * @param {Verifier} verifier @param {Call} call @param {AbortSignal} [signal]
 * @returns {Promise<VerifierAnswer>}
 */
export async function inWorker(verifier, call, signal) {
  const worker = startWorker();
  if (!worker) return verifier.call(...call);

  const ended = new AbortController();
  const answer = await new Promise((resolve) => {
    worker.onmessage = ({ data }) => resolve(data);
    worker.onerror = () => resolve(null);
    signal?.addEventListener('abort', () => resolve(null), { signal: ended.signal });
    worker.postMessage({ module: verifier.module, calls: [...verifier.setup, call] });
  });
  ended.abort();
  worker.terminate();
  signal?.throwIfAborted();
  return answer ?? verifier.call(...call);
}
