// The life of one open page: its content, its polling, and the handling of requests that fail.

import { ApiError, invalidReply, isLocal } from './api.js';
import { showAge } from './badges.js';
import { h, patch, replace, select } from './dom.js';
import { MINUTE_MS, clock, relative } from './format.js';
import { lead, refusalBox, toned } from './parts.js';

/** @import { Api } from './api.js' */
/** @import { Chain } from './chain.js' */
/** @import { Content } from './dom.js' */
/** @import { Route } from './routes.js' */
/**
 * @typedef {object} Frame The part of the console that outlives a page.
 * @property {Api} api
 * @property {() => Promise<Chain>} chain
 * @property {(error: ApiError | null, isBusy: boolean) => void} report Gets the result of each load.
 */

/** A page asks a silent node again after 2 s, plus the time that it has waited in vain. */
const RETRY_MS = 2000;
/** The age of a proof is in whole seconds. */
const AGE_MS = 1000;
/** After a download of lists, a source pauses ten times as long as it took, but at most 5 minutes. */
const PAUSE_FACTOR = 10;
const PAUSE_MS_MAX = 5 * MINUTE_MS;
/** A page stands still for 3 s after the pointer has moved over a row with buttons, so that a click hits its aim. */
const AIM_MS = 3000;

/** Returns a handler that makes a refusal a value, so that one forbidden part leaves the rest of a page. @param {unknown} error */
export function refusalAsValue(error) {
  if (error instanceof ApiError && !error.unreachable && error.status !== 401) return error;
  throw error;
}

/** @param {ApiError} error */
export function refusalSentence({ status, code, meaning, unreachable }) {
  if (unreachable) return meaning;
  if (code === 'console.verifier') return 'This console cannot verify.';
  if (code === 'node.halted') return 'The node has halted.';
  if (status === 401) return isLocal ? 'The nodes ask you to log in.' : 'The node asks for a token.';
  if (status === 403) return 'You lack a permission for this page.';
  if (status === 404) return 'The node did not find the requested data.';
  if (status === 410) return 'The node has pruned the requested data.';
  return code === 'console.reply' ? 'The answer of the node is invalid.' : 'The node refused the request.';
}

/** @param {unknown} cause */
function asApiError(cause) {
  return cause instanceof ApiError ? cause : invalidReply(String(cause));
}

export class View {
  #frame;
  #page = select('#page', HTMLElement);
  /** The field that has changed the filter gets the focus back. */
  #focused = this.#page.querySelector('.filters :focus')?.id;
  /** @type {{isBusy: boolean, error: ApiError | null}[]} */
  #sources = [];
  /** @type {(() => Content[]) | null} */
  #draw = null;
  #stillUntil = 0;
  #isDeferred = false;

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
    const aim = (/** @type {Event} */ { target }) => {
      const isAiming = target instanceof Element && target.closest('tr:has([data-act])');
      this.#stillUntil = isAiming ? performance.now() + AIM_MS : 0;
    };
    document.addEventListener('pointermove', aim, { signal });

    const timer = setInterval(() => {
      if (this.#isDeferred) this.redraw();
      for (const badge of this.#page.querySelectorAll('[data-decided]'))
        if (badge instanceof HTMLElement) showAge(badge);
      for (const time of this.#page.querySelectorAll('time')) patch(time, relative(time.dateTime));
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
    const field = this.#focused && document.getElementById(this.#focused);
    if (field) {
      field.focus();
      this.#focused = undefined;
    }
    this.#frame.report(
      error,
      this.#sources.some(({ isBusy }) => isBusy),
    );
  }

  /**
   * Loads one value of a page, independently of the others. The value is undefined at first, and an error after a refusal.
   * @template T
   * @param {(early: (value: any) => void) => Promise<T>} load `early` takes the value to show until a large proof ends.
   * @param {number} [intervalMs]
   * @returns {{value: T | ApiError | undefined, reported?: T}} `reported` is the early value of the last load.
   */
  source(load, intervalMs) {
    /** @type {{value: T | ApiError | undefined, reported?: T, isBusy: boolean, error: ApiError | null}} */
    const source = { value: undefined, isBusy: true, error: null };
    this.#sources.push(source);
    const early = (/** @type {T} */ value) => {
      source.reported = value;
      // Unproven values never replace a failed proof.
      if (source.value === undefined || source.value instanceof ApiError) source.value = value;
      this.redraw();
    };
    const round = async () => {
      source.reported = undefined;
      try {
        Object.assign(source, { value: await load(early), error: null });
      } catch (cause) {
        source.error = asApiError(cause);
        if (!source.error.unreachable || source.value === undefined) source.value = source.error;
      }
      source.isBusy = false;
      this.redraw();
      return source.error;
    };
    this.#repeat(round, (tookMs) =>
      intervalMs && source.reported
        ? Math.max(intervalMs, Math.min(PAUSE_FACTOR * tookMs, PAUSE_MS_MAX))
        : intervalMs,
    );
    return source;
  }

  /** Draws the page now, and after each change of a source. An error of `draw` replaces the page. @param {() => Content[]} draw */
  async render(draw) {
    this.#draw = draw;
    if (this.shownAt === null) this.redraw();
  }

  redraw() {
    if (!this.#draw || this.signal.aborted) return;
    this.#isDeferred = performance.now() < this.#stillUntil;
    if (this.#isDeferred) return;

    const errors = this.#sources.map(({ error }) => error);
    try {
      const unauthenticated = errors.find((error) => error?.status === 401);
      if (unauthenticated) throw unauthenticated;
      patch(this.#page, ...this.#draw());
      this.report(errors.find((error) => error?.unreachable) ?? null);
    } catch (cause) {
      this.shownAt = null;
      this.fail(cause);
    }
  }

  /** Shows a failure. The values stay on the screen if the node is only silent. @param {unknown} cause */
  fail(cause) {
    const error = asApiError(cause);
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
  run(load, intervalMs) {
    const round = () =>
      load().then(
        () => null,
        (cause) => this.fail(cause),
      );
    return this.#repeat(round, () => intervalMs);
  }

  /** @param {() => Promise<ApiError | null>} round @param {(tookMs: number) => number | undefined} intervalMs */
  async #repeat(round, intervalMs) {
    while (!this.signal.aborted) {
      const began = performance.now();
      const error = await round();
      const tookMs = performance.now() - began;
      const pauseMs = error?.unreachable || error?.status === 429 ? RETRY_MS + tookMs : intervalMs(tookMs);
      if (error?.status === 401 || pauseMs === undefined) return;
      await new Promise((resolve) => setTimeout(resolve, pauseMs));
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
