// Chooses the node for each read of a page that `cybermesh console` serves, by the read rule of ADR 0089.
//
// A query runs whole against one node. If that node fails, refuses or stalls, the next one is queried as well. An
// answer that isn't current gives way to the newest of three. A node is only blamed once another has done better, so
// a refusal that all nodes repeat, or a stopped chain, changes no node's place.
//
// Of n nodes, f may be faulty: "three" stands for n − f, and "two" for f + 1.

import { Api, ApiError, invalidReply, nullFor } from './api.js';
import { MINUTE_MS, correctClock, now } from './format.js';

/** @import { Dating } from './api.js' */
/** @import { Chain } from './chain.js' */
/** @import { Query } from './types.js' */
/** @typedef {'failed' | 'refused' | 'slow' | 'stale'} Why */
/** @typedef {{height: number, time_ms: number}} Proven A decision that a node has proven as its newest. */
/**
 * @typedef {object} Attempt One node's run of a query.
 * @property {string} node
 * @property {AbortController} connection
 * @property {'running' | 'slow' | 'answered' | 'refused' | 'failed'} state
 * @property {any} [result] The answer, or a failed proof.
 * @property {unknown} [error]
 * @property {Proven | null} [date]
 */

/** An idle chain decides every 10 s, so a current answer is at most 15 s old. */
const AGE_MS_MAX = 15_000;
/** The newest of three counts as old from 30 s on, because an idle chain with a failed leader pauses for up to 25 s. */
const STOPPED_MS = 30_000;
/** Clocks may differ by 5 s. */
const SKEW_MS_MAX = 5000;
/** A reading of a node's clock expires after a minute, because the analyst may set the local one. */
const CLOCK_READING_MS = MINUTE_MS;
/** A stream has no proofs, so its node has to prove its newest decision every 5 s. */
const STREAM_CHECK_MS = 5000;
/** These refusals depend only on the request and the credential. After any other, a fourth node may have the data. */
const COMMON_REFUSALS = [400, 401, 403];

export class FailoverApi extends Api {
  #token;
  #chain;
  #onChange;
  /** The names of the nodes, best first. @type {string[]} */
  #nodes = [];
  #isListed = false;
  /** @type {Map<string, Proven>} */
  #newest = new Map();
  /** @type {Map<string, {aheadMs: number, readAt: number}>} */
  #clocks = new Map();

  /** The node that was skipped last. @type {{node: string, why: Why, at: number} | null} */
  skipped = null;
  /** The time of the newest proven decision, if no node has a recent one. @type {number | null} */
  stoppedAt = null;
  /** How far the nodes' clocks are ahead of this computer's, or 0 if they agree. */
  clockErrorMs = 0;

  /**
   * @param {() => string|null} token
   * @param {() => Promise<Chain>} chain
   * @param {() => void} onChange Runs when one of the public fields may have changed.
   */
  constructor(token, chain, onChange) {
    super(token);
    this.#token = token;
    this.#chain = chain;
    this.#onChange = onChange;
  }

  get firstNode() {
    return this.#nodes.at(0);
  }

  get #faults() {
    return Math.floor((this.#nodes.length - 1) / 3);
  }

  /** Forgets the nodes, because a new session may belong to another cluster. */
  reset() {
    this.#isListed = false;
    this.#newest.clear();
    this.#clocks.clear();
    this.skipped = this.stoppedAt = null;
  }

  /** @type {Api['read']} */
  async read(query, dating, signal) {
    return (await this.#read(query, dating, signal)).result;
  }

  /** @type {Api['json']} */
  json(path, query, signal) {
    return this.read((api, signal) => api.json(path, query, signal), 'node', signal);
  }

  /**
   * Opens a stream like any other read, and ends it when its node is no longer the first. `stream` then reconnects.
   * @param {string} path @param {Query} query @param {AbortSignal} signal
   */
  async *streamChunks(path, query, signal) {
    const { node, connection, result } = await this.#read(
      async (api, signal) => {
        const rest = api.streamChunks(path, query, signal);
        return { first: await rest.next(), rest };
      },
      'node',
      signal,
    );
    const checks = setInterval(async () => {
      const chain = await this.#chain().catch(() => null);
      await chain?.block(0, { page_size: 0 }, signal).catch(() => null);
      if (node !== this.firstNode) connection.abort();
    }, STREAM_CHECK_MS);

    try {
      if (!result.first.done) yield result.first.value;
      yield* result.rest;
    } catch (error) {
      if (signal.aborted) throw error;
      if (node === this.firstNode && !connection.signal.aborted) this.skip(node, 'failed');
    } finally {
      clearInterval(checks);
      connection.abort();
    }
  }

  /** Moves a node to the end of the list, here and in the local process. @param {string} node @param {Why} why */
  async skip(node, why) {
    this.#nodes = [...this.#nodes.filter((other) => other !== node), node];
    // If the local process has stopped, the node isn't at fault, and the next read says so.
    if (await this.local('nodes', { node, why }).catch(() => null)) this.skipped = { node, why, at: now() };
    this.#onChange();
  }

  /**
   * Returns the attempt with the best answer, whose connection stays open, or one with a failed proof.
   * @param {(api: Api, signal: AbortSignal) => Promise<any>} query @param {Dating} dating @param {AbortSignal} [signal]
   */
  async #read(query, dating, signal) {
    if (!this.#isListed) {
      const { nodes } = await this.local('nodes');
      if (!this.#isListed) this.#nodes = nodes;
      this.#isListed = true;
    }
    const chain = dating === 'node' ? await this.#chain() : null;
    // Reads overlap, so an answer only has to reach the heights that were proven before its read began.
    const floor = Math.max(0, ...Array.from(this.#newest.values(), ({ height }) => height));

    const attempts = await this.#race(floor, signal, async (api, node, signal) => {
      const date = chain && (await this.#dateNode(chain, api, node, floor, signal));
      const result = await query(api, signal);
      const isDated = dating === 'answer' && result.proof !== 'failed';
      return { result, date: isDated ? this.#record(node, result) : date };
    });
    const answers = attempts.filter(({ state }) => state === 'answered');
    const best = this.#newestOf(answers, dating);
    for (const attempt of attempts) if (attempt !== best) attempt.connection.abort();
    signal?.throwIfAborted();

    if (!best) {
      const failure = commonest(attempts.filter(({ state }) => state === 'refused' || state === 'failed'));
      if (failure.result) return failure;
      throw failure.error;
    }

    for (const { node, state, date } of attempts) {
      // A node behind the best one has been skipped already, or wasn't in the way.
      if (this.#nodes.indexOf(node) >= this.#nodes.indexOf(best.node) || state === 'running') continue;
      if (state !== 'answered') this.skip(node, state);
      else if (date && best.date && date.height < best.date.height && !isCurrent(date, floor))
        this.skip(node, 'stale');
    }
    if (best.date) {
      const limitMs = answers.length < this.#nodes.length - this.#faults ? AGE_MS_MAX : STOPPED_MS;
      this.stoppedAt = now() - best.date.time_ms > limitMs ? best.date.time_ms : null;
      this.#onChange();
    }
    return best;
  }

  /**
   * Starts attempts until the read can be decided, and returns all of them.
   * @param {number} floor @param {AbortSignal | undefined} signal
   * @param {(api: Api, node: string, signal: AbortSignal) => Promise<Pick<Attempt, 'result' | 'date'>>} run
   */
  async #race(floor, signal, run) {
    /** @type {Attempt[]} */
    const attempts = [];
    let wake = () => {};

    while (!signal?.aborted) {
      const next = this.#nextStep(attempts, floor);
      if (next === 'decide') break;
      const node = this.#nodes.find((name) => !attempts.some(({ node }) => node === name));
      if (next === 'wait' || !node) {
        await new Promise((resolve) => (wake = () => resolve(null)));
        continue;
      }

      /** @type {Attempt} */
      const attempt = { node, connection: new AbortController(), state: 'running' };
      const api = new Api(this.#token, {
        node,
        isHedge: attempts.some(({ state }) => state === 'slow'),
        onDate: (timeMs) => this.#readClock(node, timeMs),
        onStall() {
          if (attempt.state === 'running') attempt.state = 'slow';
          wake();
        },
      });
      attempts.push(attempt);
      run(api, node, AbortSignal.any([attempt.connection.signal, ...(signal ? [signal] : [])]))
        .then(
          (end) =>
            Object.assign(attempt, end, { state: end.result.proof === 'failed' ? 'failed' : 'answered' }),
          (error) => Object.assign(attempt, { error, state: isRefusal(error) ? 'refused' : 'failed' }),
        )
        .then(() => wake());
    }
    return attempts;
  }

  /** @param {Attempt[]} attempts @param {number} floor @returns {'start' | 'wait' | 'decide'} */
  #nextStep(attempts, floor) {
    const having = (/** @type {Attempt['state']} */ wanted) =>
      attempts.filter(({ state }) => state === wanted);
    const [answers, refusals] = [having('answered'), having('refused')];
    const three = this.#nodes.length - this.#faults;
    const hasUntried = attempts.length < this.#nodes.length;
    const isRunning = having('running').length > 0;

    if (answers.length > 0) {
      const areCurrent = answers.every(({ date }) => !date || isCurrent(date, floor));
      if (areCurrent || answers.length >= three) return 'decide';
      if (hasUntried) return 'start';
    } else {
      const common = refusals.filter(({ error }) => COMMON_REFUSALS.includes(statusOf(error)));
      if (common.length >= three) return 'decide';
      if (hasUntried && !isRunning) return 'start';
    }

    // A slow node gets its full time only while too few have replied, because it occupies a connection.
    const areEnough = answers.length > this.#faults || refusals.length >= three;
    return isRunning || (having('slow').length > 0 && !areEnough) ? 'wait' : 'decide';
  }

  /** Returns the highest answer, unless two others show a list that it withholds. @param {Attempt[]} answers @param {Dating} dating */
  #newestOf(answers, dating) {
    /** @type {(attempt: Attempt) => string[]} */
    const withheld = ({ result }) => (dating === 'answer' && result.value?.as_of?.withheld) || [];
    const isShown = (/** @type {string} */ list) =>
      answers.filter((other) => !withheld(other).includes(list)).length > this.#faults;
    const complete = answers.filter((answer) => !withheld(answer).some(isShown));
    return (complete.length > 0 ? complete : answers)
      .toSorted((a, b) => (b.date?.height ?? 0) - (a.date?.height ?? 0))
      .at(0);
  }

  /**
   * Returns a node's newest decision, or null if the client can't have it proven. While the last one is current, this
   * costs no request.
   * @param {Chain} chain @param {Api} api @param {string} node @param {number} floor @param {AbortSignal} signal
   */
  async #dateNode(chain, api, node, floor, signal) {
    const known = this.#newest.get(node);
    if (known && isCurrent(known, floor)) return known;
    if (chain.trust.failure) return null;

    const result = await chain.newestAt(api, signal).catch(nullFor(403));
    if (result?.proof === 'failed') throw invalidReply(`its newest decision fails (${result.failure.code})`);
    return result && this.#record(node, /** @type {Proven} */ (result));
  }

  /** @param {string} node @param {Proven} proven */
  #record(node, { height, time_ms }) {
    if (height >= (this.#newest.get(node)?.height ?? 0)) this.#newest.set(node, { height, time_ms });
    return { height, time_ms };
  }

  /** Corrects the local clock by as much as two nodes confirm. @param {string} node @param {number} timeMs */
  #readClock(node, timeMs) {
    this.#clocks.set(node, { aheadMs: timeMs - Date.now(), readAt: Date.now() });
    const differences = [...this.#clocks.values()]
      .filter(({ readAt }) => Math.abs(Date.now() - readAt) < CLOCK_READING_MS)
      .map(({ aheadMs }) => aheadMs)
      .sort((a, b) => a - b);
    const [ahead = 0, behind = 0] = [differences.at(-1 - this.#faults), differences.at(this.#faults)];
    this.clockErrorMs = ahead > SKEW_MS_MAX ? ahead : behind < -SKEW_MS_MAX ? behind : 0;
    correctClock(this.clockErrorMs);
  }
}

/** @param {Proven} date @param {number} floor */
function isCurrent({ height, time_ms }, floor) {
  const ageMs = now() - time_ms;
  return height >= floor && ageMs <= AGE_MS_MAX && ageMs >= -SKEW_MS_MAX;
}

/** @param {unknown} error */
function isRefusal(error) {
  return error instanceof ApiError && !error.unreachable && error.code !== 'console.reply';
}

/** @param {unknown} error */
function statusOf(error) {
  return error instanceof ApiError ? error.status : 0;
}

/** Returns the failure that most nodes share, so that no single node decides what the page says. @param {Attempt[]} failures */
function commonest(failures) {
  const kind = (/** @type {Attempt} */ { result, error }) => (result ? 'proof' : statusOf(error));
  const count = (/** @type {Attempt} */ failure) =>
    failures.filter((other) => kind(other) === kind(failure)).length;
  return failures.toSorted((a, b) => count(b) - count(a))[0];
}
