// Sends requests to the node and reads its streams. This module verifies nothing; `chain.js` does.
// It chooses no node either; `failover.js` does.

/** @typedef {import('./types.js').Query} Query */
/** @typedef {import('./types.js').StreamMessage} StreamMessage */
/** @typedef {'answer' | 'node' | 'never'} Dating What dates a result: its own proof, its node's newest decision, or nothing. */
/**
 * @typedef {object} Pin Directs requests through `cybermesh console` to one node.
 * @property {string} node
 * @property {boolean} isHedge Whether the requests overtake those of a stalled node, which may occupy every read slot.
 * @property {() => void} onStall
 * @property {(timeMs: number) => void} onDate Gets the node's clock.
 */

/** A request fails if the node is silent for 8 s, so that a page soon shows that its values are old. */
const SILENCE_MS = 8000;
/** A request also fails after a minute, so that a trickle of bytes cannot occupy a connection. */
const REQUEST_MS = 60_000;
/** A node sends a keepalive every 15 s. */
const STREAM_SILENCE_MS = 40_000;
/** A request has stalled after 1 s without data, or if it hasn't ended after 8 s. */
const STALL_MS = 1000;
const TRICKLE_MS = 8000;
const RECONNECT_MS = 1000;
/** The limit covers the largest receipt in base64. */
const ANSWER_BYTES_MAX = 96 * 1024 * 1024;
/** The limit covers the largest record and the largest event in base64. */
const MESSAGE_CHARS_MAX = 1024 * 1024;
/** An honest node's remedy fits into 300 characters. */
const SAID_CHARS_MAX = 300;
/** A browser opens six connections. Four reads leave one for a stream, and one for an action. */
const READS_MAX = 4;

let reads = 0;
/** The reads that wait for a connection. Their timers have not started. @type {((value?: unknown) => void)[]} */
const waiting = [];

/** Whether the analyst's own `cybermesh console` serves the page, and not a node. */
export const isLocal = Boolean(globalThis.document?.querySelector('meta[name=console][content=local]'));

/** A request that the node refused or did not answer. */
export class ApiError extends Error {
  /**
   * @param {number} status The HTTP status, or 0 if the node did not answer.
   * @param {import('./types.js').Failure} failure
   */
  constructor(status, { code, meaning, remedy, detail }) {
    super(`${code}: ${detail}`);
    this.status = status;
    this.code = code;
    this.meaning = meaning;
    this.remedy = remedy;
    this.detail = detail;
  }

  /** True if the node does not answer. */
  get unreachable() {
    return this.code === 'console.unreachable';
  }
}

/** @param {unknown} cause */
function unreachable(cause, status = 0) {
  let meaning = 'The node does not answer.';
  let remedy = 'Check that the node runs, or open the console of another node.';
  // `fetch` reports a refused connection as a TypeError.
  if (isLocal && cause instanceof TypeError) {
    meaning = 'Your console has stopped.';
    remedy = 'Start `cybermesh console` again, and open the new address that it prints.';
  } else if (isLocal) {
    meaning = 'No node answers.';
    remedy = 'Check your network, and that the nodes run.';
  }
  const detail = cause instanceof Error ? cause.message : String(cause);
  return new ApiError(status, {
    code: 'console.unreachable',
    meaning,
    remedy,
    detail,
  });
}

/** @param {string} detail */
export function invalidReply(detail, status = 200) {
  const remedy = 'Reload the page, or open the console of another node.';
  return new ApiError(status, {
    code: 'console.reply',
    meaning: "The node's answer is invalid.",
    remedy,
    detail,
  });
}

/** A lying node could suggest any command, so its texts keep only single words and the two commands that admit a user. @param {unknown} text */
export function withoutCommands(text) {
  return String(text ?? '').replace(/`([^`]*)`?/g, (_, code) =>
    /^([\w.*-]+|cybermesh (login|console))$/.test(code) ? code : '[command left out]',
  );
}

/** Clips and quotes a node's free texts, so that they cannot pass for the console's advice. @param {unknown[]} texts */
export function nodeSays(...texts) {
  const words = texts
    .filter(Boolean)
    .map((text) => withoutCommands(text).replace(/["\p{Pi}\p{Pf}]/gu, "'"))
    .map((text) => (text.length > SAID_CHARS_MAX ? `${text.slice(0, SAID_CHARS_MAX)}…` : text));
  return words.length > 0 ? `The node says: “${words.join(' ')}”` : '';
}

/**
 * Converts a problem document. A gateway error without one means that the node behind a proxy does not answer.
 * @param {number} status
 * @param {any} problem
 */
function refusal(status, problem) {
  const { code, title, remedy, detail } = problem ?? {};
  if (status === 502 || status === 504)
    return unreachable(nodeSays(detail) || `HTTP status ${status}`, status);
  return problemError(Number(status), {
    code: /^[a-z][a-z\d_.]{0,47}$/.test(code) ? code : null,
    title: 'The request was refused.',
    detail: nodeSays(title, detail && `(${detail})`, remedy),
  });
}

/** @param {number} status @param {any} problem */
function problemError(status, problem) {
  if (typeof problem?.code !== 'string') return invalidReply(`HTTP status ${status}`, status);
  const [meaning, remedy, detail] = [problem.title, problem.remedy, problem.detail].map((text) =>
    String(text ?? ''),
  );
  return new ApiError(status, { code: problem.code, meaning, remedy, detail });
}

/**
 * Returns an error handler that turns the given HTTP statuses into null.
 * @param {number[]} statuses
 */
export function nullFor(...statuses) {
  return (/** @type {unknown} */ error) => {
    if (error instanceof ApiError && statuses.includes(error.status)) return null;
    throw error;
  };
}

/** @param {string} text */
function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

/** @param {AsyncIterable<Uint8Array>} chunks */
async function concatenate(chunks) {
  const parts = [];
  let length = 0;
  for await (const chunk of chunks) {
    length += chunk.length;
    if (length > ANSWER_BYTES_MAX) throw invalidReply('the answer is too large');
    parts.push(chunk);
  }
  const bytes = new Uint8Array(length);
  length = 0;
  for (const part of parts) {
    bytes.set(part, length);
    length += part.length;
  }
  return bytes;
}

/**
 * Parses one message of a stream. A keepalive has only an id.
 * @param {string} text
 * @returns {StreamMessage}
 */
function parseMessage(text) {
  /** @type {StreamMessage} */
  const message = { id: null, event: '', data: null };
  for (const line of text.split('\n')) {
    if (line.startsWith('id: ')) message.id = line.slice(4);
    else if (line.startsWith('event: ')) message.event = line.slice(7);
    else if (line.startsWith('data: ')) message.data = parseJson(line.slice(6));
  }
  return message;
}

export class Api {
  #token;
  #pin;

  /**
   * @param {() => string|null} token Returns the current bearer token.
   * @param {Pin} [pin]
   */
  constructor(token, pin) {
    this.#token = token;
    this.#pin = pin;
  }

  /**
   * Runs a query, all of whose requests must go to one node. A node's own page has no other node to offer.
   * @template T
   * @param {(api: Api, signal?: AbortSignal) => Promise<T>} query A result with `proof: 'failed'` counts against its node.
   * @param {Dating} _dating
   * @param {AbortSignal} [signal]
   * @returns {Promise<T>}
   */
  read(query, _dating, signal) {
    return query(this, signal);
  }

  /**
   * Yields the chunks of a successful answer. If the caller aborts, the function throws the signal's reason.
   * @param {string} path
   * @param {Query} query
   * @param {number} silenceMs
   * @param {AbortSignal} [signal]
   * @returns {AsyncGenerator<Uint8Array>}
   */
  async *#chunks(path, query, silenceMs, signal) {
    const url = new URL(location.origin + path);
    for (const [name, value] of Object.entries(query)) {
      for (const each of [value].flat())
        if (each != null && each !== '') url.searchParams.append(name, String(each));
    }
    // `fetch` throws on other characters in a header, whereas the node answers a wrong token with 401.
    const token = this.#token()?.replace(/[^!-~]/g, '?');
    const connection = new AbortController();
    const abort = () => connection.abort();
    const pin = this.#pin;
    const stall = () => pin?.onStall();
    const watch = () => [
      setTimeout(() => connection.abort(new Error(`no data for ${silenceMs / 1000} s`)), silenceMs),
      setTimeout(stall, STALL_MS),
    ];
    let timers = watch();
    const trickle = setTimeout(stall, TRICKLE_MS);
    /** @param {Response} response */
    async function* body(response) {
      const reader = response.body?.getReader();
      for (let chunk = await reader?.read(); chunk?.value; chunk = await reader?.read()) {
        timers.forEach(clearTimeout);
        timers = watch();
        yield chunk.value;
      }
    }
    signal?.addEventListener('abort', abort);
    try {
      signal?.throwIfAborted();
      // `omit` would also withhold the browser's client certificate. Nodes neither set nor read cookies.
      const response = await fetch(url, {
        headers: {
          ...(token && { authorization: `Bearer ${token}` }),
          ...(pin && { 'cybermesh-node': pin.node }),
        },
        credentials: 'same-origin',
        cache: 'no-store',
        redirect: 'error',
        signal: connection.signal,
      });
      if (!response.ok) {
        throw refusal(
          response.status,
          parseJson(new TextDecoder().decode(await concatenate(body(response)))),
        );
      }
      // The header is rounded down to seconds.
      const timeMs = Date.parse(response.headers.get('date') ?? '') + 500;
      if (timeMs) pin?.onDate(timeMs);
      yield* body(response);
    } catch (error) {
      signal?.throwIfAborted();
      throw error instanceof ApiError ? error : unreachable(error);
    } finally {
      [...timers, trickle].forEach(clearTimeout);
      signal?.removeEventListener('abort', abort);
      abort();
    }
  }

  /**
   * @param {string} path
   * @param {Query} [query]
   * @param {AbortSignal} [signal]
   */
  async bytes(path, query = {}, signal) {
    const needsSlot = !this.#pin?.isHedge;
    if (needsSlot && ++reads > READS_MAX) await new Promise((resolve) => waiting.push(resolve));
    const deadline = AbortSignal.timeout(REQUEST_MS);
    try {
      return await concatenate(
        this.#chunks(path, query, SILENCE_MS, signal ? AbortSignal.any([signal, deadline]) : deadline),
      );
    } catch (error) {
      throw error === deadline.reason ? unreachable(error) : error;
    } finally {
      if (needsSlot) {
        reads--;
        waiting.shift()?.();
      }
    }
  }

  /**
   * @param {string} path
   * @param {Query} [query]
   * @param {AbortSignal} [signal]
   * @returns {Promise<any>}
   */
  async json(path, query, signal) {
    const value = parseJson(new TextDecoder().decode(await this.bytes(path, query, signal)));
    if (typeof value !== 'object' || value === null) throw invalidReply('the answer is not a JSON object');
    return value;
  }

  /**
   * Asks `cybermesh console` itself, with a POST if there is a body.
   * @param {string} path
   * @param {object} [body]
   * @param {AbortSignal} [signal]
   * @returns {Promise<any>}
   */
  async local(path, body, signal) {
    const fail = (/** @type {unknown} */ cause) => Promise.reject(unreachable(cause));
    const response = await fetch(`${location.origin}/local/${path}`, {
      method: body ? 'POST' : 'GET',
      body: body && JSON.stringify(body),
      headers: { authorization: `Bearer ${this.#token()}`, 'content-type': 'application/json' },
      // Under `no-referrer`, some browsers send the origin `null`.
      referrerPolicy: 'same-origin',
      redirect: 'error',
      signal: AbortSignal.any([AbortSignal.timeout(REQUEST_MS), ...(signal ? [signal] : [])]),
    }).catch(fail);
    const answer = parseJson(await response.text().catch(fail));
    if (!response.ok || !answer) throw problemError(response.status, answer);
    return answer;
  }

  /**
   * Reads a stream, and reconnects after the last id when the connection ends. The promise resolves when `signal`
   * aborts, with the id from which a later call can resume. It rejects if the node refuses the stream for good.
   * @param {string} path
   * @param {Query} query
   * @param {object} options
   * @param {AbortSignal} options.signal
   * @param {(message: StreamMessage) => void} options.onMessage
   * @param {(error: ApiError|null) => void} [options.onState] Gets null when the stream opens, and each interruption.
   * @param {string|null} [options.after]
   * @returns {Promise<string|null>}
   */
  async stream(path, query, { signal, onMessage, onState, after = null }) {
    while (!signal.aborted) {
      try {
        for await (const message of this.#messages(path, { ...query, after }, signal, () =>
          onState?.(null),
        )) {
          after = message.id ?? after;
          if (message.event === 'ended' && message.data?.code)
            throw refusal(message.data.status, message.data);
          if (message.data && message.event !== 'ended' && message.event !== 'lagged') onMessage(message);
        }
      } catch (error) {
        if (signal.aborted) break;
        if (!(
          error instanceof ApiError &&
          (error.unreachable || error.status === 429 || error.status >= 500)
        ))
          throw error;
        onState?.(error);
      }
      await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
    }
    return after;
  }

  /**
   * Yields the chunks of one connection of a stream.
   * @param {string} path
   * @param {Query} query
   * @param {AbortSignal} signal
   */
  streamChunks(path, query, signal) {
    return this.#chunks(path, query, STREAM_SILENCE_MS, signal);
  }

  /**
   * @param {string} path
   * @param {Query} query
   * @param {AbortSignal} signal
   * @param {() => void} onOpen
   */
  async *#messages(path, query, signal, onOpen) {
    const decoder = new TextDecoder();
    /** @type {string|null} */
    let rest = null;
    for await (const chunk of this.streamChunks(path, query, signal)) {
      if (rest === null) onOpen();
      /** @type {string[]} */
      const texts = ((rest ?? '') + decoder.decode(chunk, { stream: true })).split('\n\n');
      rest = texts.pop() ?? '';
      if (rest.length > MESSAGE_CHARS_MAX) throw invalidReply('a message of the stream is too large');
      for (const text of texts) yield parseMessage(text);
    }
  }
}
