// The live list of events. A tab has one stream, and closes it while the tab is hidden.

import { reportedList } from './badges.js';
import { h, patch, replace } from './dom.js';
import { clock, msOf, number, plural } from './format.js';
import { EVENT_COLUMNS, eventRow, foldInto } from './listing.js';
import { card, lead, pageHead, refusalBox, tableAround } from './parts.js';
import { followStandings } from './standing.js';
import { refusalAsValue } from './view.js';

/** @import { Repeats } from './listing.js' */
/** @import { Status } from 'answers' */
/** @import { ListedEvent, Lookup, Query } from './types.js' */
/** @import { Content } from './dom.js' */
/** @import { View } from './view.js' */

/** The list keeps 200 rows and the names of 200 producers, so the page needs constant memory. */
const ROWS_MAX = 200;
/** The page draws four times a second, however many events arrive. */
const DRAW_MS = 250;
/** A new list begins 200 heights back, so that a quiet chain shows its last events. */
const RECENT_HEIGHTS = 200;
/** A tab that was hidden catches up at most 1,000 heights, because a replay costs the node disk reads. */
const CATCH_UP_HEIGHTS = 1000;
/** This index in a stream position means the end of a height. */
const END_OF_HEIGHT = 4294967295;

/** The newest rows. The screen shows them as they were at the last drawing. */
class EventList {
  body = h('tbody');
  heading = h('span');
  status = h('p', { class: 'muted' });
  paused = false;
  skipped = false;
  /** @type {Map<string, Repeats & {row?: HTMLElement}>} */
  #rows = new Map();
  /** @type {Map<string, Lookup>} */
  #names = new Map();
  #view;
  /** @type {{since: string} | undefined} */
  #partOf;
  #waiting = 0;
  #total = 0;
  #since = Date.now();
  #timer = 0;

  /** @param {View} view */
  constructor(view) {
    this.#view = view;
  }

  /** @param {ListedEvent} event */
  add(event) {
    foldInto(this.#rows, event);
    const [oldest = ''] = this.#rows.keys();
    if (this.#rows.size > ROWS_MAX) {
      this.#rows.delete(oldest);
      this.stopCounting();
    }
    if (event.event) this.#lookUp(event.event.producer);
    this.#waiting += 1;
    this.#total += 1;
    this.#since = Math.min(this.#since, msOf(event.time));
    this.drawSoon();
  }

  /** A row that was dropped, or has missed events, would show too low a count from now on. */
  stopCounting() {
    if (this.#partOf) return;
    this.#partOf = { since: new Date(this.#since).toJSON() };
    for (const repeats of this.#rows.values()) delete repeats.row;
  }

  /** Asks once for the name of a producer. Without an answer, its rows keep the key's id. @param {string} kid */
  async #lookUp(kid) {
    if (this.#names.has(kid) || this.#names.size === ROWS_MAX) return;
    this.#names.set(kid, null);
    this.#names.set(
      kid,
      await this.#view
        .chain()
        .then((chain) => chain.name(kid, this.#view.signal))
        .catch(() => null),
    );
    for (const repeats of this.#rows.values()) if (repeats.newest.event?.producer === kid) delete repeats.row;
    this.drawSoon();
  }

  /** @param {Repeats} repeats */
  #render({ newest, ...rest }) {
    const producer_name = this.#names.get(newest.event?.producer ?? '');
    return eventRow(
      { ...rest, newest: { ...newest, producer_name } },
      { partOf: this.#partOf, hasStatus: true },
    );
  }

  drawSoon() {
    this.#timer ||= setTimeout(() => {
      this.#timer = 0;
      this.draw();
    }, DRAW_MS);
  }

  draw() {
    // New rows would push the focused row off the screen and then out of the table.
    const focused = this.body.contains(document.activeElement);
    if (!this.paused && !focused) {
      this.body.replaceChildren(
        ...[...this.#rows.values()].reverse().map((repeats) => (repeats.row ??= this.#render(repeats))),
      );
      this.#waiting = 0;
    }
    patch(this.heading, `Live events: ${number(this.#total)} received since ${clock(this.#since)}.`);
    const arrived = `${plural(this.#waiting, 'new event')} arrived.`;
    let status =
      this.#total === 0 ? 'No event yet. New ones appear here at once.' : 'New events appear at the top.';
    if (this.paused) status = `Paused: ${arrived}`;
    else if (focused) status = `The list stands still while it has the focus: ${arrived}`;
    patch(
      this.status,
      status,
      this.skipped && ' The list and the count leave out events from the time when this tab was hidden.',
    );
  }
}

/**
 * Feeds the list until the user leaves the page.
 * @param {View} view @param {EventList} list @param {Query} filters
 */
async function follow(view, list, filters) {
  const { signal } = view;
  /** @type {string | null} */
  let after = null;
  for (await view.visible(); !signal.aborted; await view.visible()) {
    const hidden = new AbortController();
    const close = () => document.hidden && hidden.abort();
    document.addEventListener('visibilitychange', close);
    try {
      // Without the status, the stream begins at the next height and reports its own failure.
      /** @type {Status | null} */
      const status = await view.api.json('/v1/status', {}, signal).catch(() => null);
      if (status && (after === null || status.certified - parseInt(after) > CATCH_UP_HEIGHTS)) {
        list.skipped = after !== null;
        if (list.skipped) list.stopCounting();
        after = `${Math.max(status.certified - RECENT_HEIGHTS, status.oldest_items - 1, 0)}-${END_OF_HEIGHT}`;
      }
      let open = false;
      after = await view.api.stream(
        '/v1/events/stream',
        { ...filters, proof: false },
        {
          signal: AbortSignal.any([signal, hidden.signal]),
          after,
          onMessage: ({ data }) => data.id && data.outcome && list.add(data),
          onState: (error) => {
            // The rows were current until the stream broke.
            if (open) view.shownAt = Date.now();
            open = !error;
            if (error && !error.unreachable) patch(list.status, error.message);
            else list.draw();
            view.report(error);
          },
        },
      );
    } finally {
      document.removeEventListener('visibilitychange', close);
    }
  }
}

/** @param {View} view @param {Query} filter @param {Content} form @param {Content} controls */
export async function showLive(view, filter, form, controls) {
  const list = new EventList(view);
  const pause = h('button', { type: 'button' }, 'Pause');
  pause.addEventListener('click', () => {
    list.paused = !list.paused;
    replace(pause, list.paused ? 'Resume' : 'Pause');
    list.draw();
  });
  list.body.addEventListener('focusin', () => list.drawSoon());
  list.body.addEventListener('focusout', () => list.drawSoon());
  list.draw();

  const top = pageHead(list.status, reportedList(), pause);
  view.show(
    pageHead(lead(list.heading), controls),
    card(null, form),
    h('section', { class: 'card events' }, top, tableAround(EVENT_COLUMNS, list.body)),
  );

  followStandings(view, list.body);

  const { severity, type, kind, subject, correlation_id, title, target, findings } = filter;
  const label = target && `target=${target}`;
  const query = { severity, type, kind: subject && kind, subject, correlation_id, title, label, findings };
  const error = await follow(view, list, query).catch(refusalAsValue);
  if (error?.status === 403) throw error;
  if (error) replace(top, refusalBox(error), 'The stream has ended. Press Filter to start it again.');
}
