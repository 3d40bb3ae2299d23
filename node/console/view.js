// The life of one open page: its content, its polling, and the handling of requests that fail.

import { ApiError, invalidReply } from './api.js';
import { showAge } from './badges.js';
import { h, patch, replace, select } from './dom.js';
import { clock } from './format.js';
import { lead, refusalBox, toned } from './parts.js';

/** @import { Api } from './api.js' */
/** @import { Chain } from './chain.js' */
/** @import { Content } from './dom.js' */
/** @import { Route } from './routes.js' */
/**
 * @typedef {object} Frame The part of the console that outlives a page.
 * @property {Api} api
 * @property {() => Promise<Chain>} chain
 * @property {(error: ApiError | null, shownAt: number | null) => void} report Gets the result of each load.
 */

/** A page asks a silent node again after 2 s. */
const RETRY_MS = 2000;
/** The age of a proof is in whole seconds. */
const AGE_MS = 1000;

/** Returns a handler that makes a refusal a value, so that one forbidden part leaves the rest of a page. @param {unknown} error */
export function refusalAsValue(error) {
  if (error instanceof ApiError && !error.unreachable && error.status !== 401) return error;
  throw error;
}

/** @param {ApiError} error */
export function refusalSentence({ status, code, unreachable }) {
  if (unreachable) return 'The node does not answer.';
  if (code === 'node.halted') return 'The node has halted.';
  if (status === 401) return 'The node asks for a token.';
  if (status === 403) return 'You lack a permission for this page.';
  if (status === 404) return 'The node did not find the requested data.';
  if (status === 410) return 'The node has pruned the requested data.';
  return code === 'console.reply' ? 'The answer of the node is invalid.' : 'The node refused the request.';
}

export class View {
  #frame;
  #page = select('#page', HTMLElement);

  /**
   * @param {Frame} frame @param {Route} route
   * @param {AbortSignal} signal Aborts when the user leaves the page.
   * @param {number | null} shownAt The time of the values that the same route has left on the screen.
   */
  constructor(frame, route, signal, shownAt) {
    this.#frame = frame;
    this.api = frame.api;
    this.chain = frame.chain;
    this.route = route;
    this.signal = signal;
    this.shownAt = shownAt;
    const timer = setInterval(() => {
      for (const badge of this.#page.querySelectorAll('[data-decided]'))
        if (badge instanceof HTMLElement) showAge(badge);
    }, AGE_MS);
    signal.addEventListener('abort', () => clearInterval(timer));
  }

  /** Replaces the page. @param {Content[]} content */
  show(...content) {
    this.signal.throwIfAborted();
    replace(this.#page, ...content);
    this.report(null);
  }

  /** Changes the page and keeps its focus and selection. @param {Content[]} content */
  update(...content) {
    this.signal.throwIfAborted();
    patch(this.#page, ...content);
    this.report(null);
  }

  /** Records whether the values on the screen are current. @param {ApiError | null} error */
  report(error) {
    if (this.signal.aborted) return;
    if (!error) this.shownAt = Date.now();
    const prefix = this.#page.querySelector('[data-key=stale]');
    if (!error?.unreachable || this.shownAt === null) prefix?.remove();
    else if (!prefix)
      this.#page
        .querySelector('h1')
        ?.prepend(h('span', { 'data-key': 'stale' }, `At ${clock(this.shownAt)}: `));
    this.#frame.report(error, this.shownAt);
  }

  /** Shows a failure. The values stay on the screen if the node is only silent. @param {unknown} cause */
  fail(cause) {
    const error = cause instanceof ApiError ? cause : invalidReply(String(cause));
    if (this.signal.aborted) return error;
    if (!error.unreachable || this.shownAt === null) {
      this.shownAt = null;
      patch(
        this.#page,
        lead(toned(error.status === 401 ? 'warning' : 'failed', refusalSentence(error))),
        refusalBox(error),
      );
    }
    this.report(error);
    return error;
  }

  /**
   * Runs `load` until the node answers, and then every `intervalMs` if that is given. A hidden tab sends no request.
   * @param {() => Promise<void>} load @param {number} [intervalMs]
   */
  async run(load, intervalMs) {
    while (!this.signal.aborted) {
      const error = await load().then(
        () => null,
        (cause) => this.fail(cause),
      );
      const transient = error && (error.unreachable || error.status === 429);
      if (error?.status === 401 || (intervalMs === undefined && !transient)) return;
      await new Promise((resolve) => setTimeout(resolve, intervalMs ?? RETRY_MS));
      await this.visible();
    }
  }

  /** Resolves when the tab is visible. */
  async visible() {
    while (document.hidden && !this.signal.aborted) {
      await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true }));
    }
  }
}
