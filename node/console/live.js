// The live list of events. A tab has one stream, and closes it while the tab is hidden.

import { reportedList } from './badges.js';
import { h, patch, replace } from './dom.js';
import { SEVERITIES, clock, msOf, number, plural } from './format.js';
import { EVENT_COLUMNS, eventRow, foldInto } from './listing.js';
import { lead, refusalBox, tableAround } from './parts.js';
import { guessSubject, href } from './routes.js';
import { refusalAsValue } from './view.js';

/** @import { Repeats } from './listing.js' */
/** @import { Status } from 'answers' */
/** @import { ListedEvent, Lookup } from './types.js' */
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

/** Returns the form of the filters, and a function that reads it as the query of the stream. @param {URLSearchParams} query */
function filterForm(query) {
  const input = (/** @type {string} */ name, /** @type {string} */ placeholder) =>
    h('input', {
      value: query.get(name),
      placeholder,
      autocomplete: 'off',
      autocapitalize: 'off',
      spellcheck: 'false',
    });
  const level = h(
    'select',
    {},
    h('option', { value: '' }, 'any'),
    SEVERITIES.slice(1).map((name, index) => h('option', { value: index + 1 }, name)),
  );
  level.value = query.get('severity') ?? '';
  const [type, subject, correlation] = [
    input('type', 'any'),
    input('entity', 'any, or ip:203.0.113.66'),
    input('correlationId', 'any'),
  ];
  const form = h(
    'form',
    { class: 'fields', 'aria-label': 'Filters' },
    h('label', {}, 'Severity, at least', level),
    h('label', {}, 'Type', type),
    h('label', {}, 'Subject', subject),
    h('label', {}, 'Case', correlation),
    h('button', {}, 'Filter'),
  );
  const read = () => {
    const text = subject.value.trim();
    const { kind, value, certain } = guessSubject(text);
    const entity = text && (!certain && text.includes(':') ? text : `${kind}:${value}`);
    subject.value = entity;
    return {
      severity: level.value,
      type: type.value.trim(),
      entity,
      correlationId: correlation.value.trim(),
    };
  };
  return { form, read };
}

/** The newest rows. The screen shows them as they were at the last drawing. */
class EventList {
  body = h('tbody');
  heading = h('span');
  status = h('p', { class: 'muted' });
  paused = false;
  filtered = false;
  skipped = false;
  /** @type {Map<string, Repeats & {row?: HTMLElement}>} */
  #rows = new Map();
  /** @type {Map<string, Lookup>} */
  #names = new Map();
  #view;
  #waiting = 0;
  #total = 0;
  #since = Date.now();
  #timer = 0;

  /** @param {View} view */
  constructor(view) {
    this.#view = view;
  }

  /** @param {boolean} filtered */
  clear(filtered) {
    Object.assign(this, { filtered, skipped: false });
    [this.#rows, this.#waiting, this.#total, this.#since] = [new Map(), 0, 0, Date.now()];
    this.body.replaceChildren();
    this.draw();
  }

  /** @param {ListedEvent} event */
  add(event) {
    foldInto(this.#rows, event);
    const [oldest = ''] = this.#rows.keys();
    if (this.#rows.size > ROWS_MAX) this.#rows.delete(oldest);
    if (event.event) this.#lookUp(event.event.producer);
    this.#waiting += 1;
    this.#total += 1;
    this.#since = Math.min(this.#since, msOf(event.time));
    this.drawSoon();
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
    return eventRow({
      ...rest,
      newest: { ...newest, producer_name: this.#names.get(newest.event?.producer ?? '') },
    });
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
    patch(
      this.heading,
      `Live events${this.filtered ? ' that match' : ''}: ${number(this.#total)} received since ${clock(this.#since)}.`,
    );
    const arrived = `${plural(this.#waiting, 'new event')} arrived.`;
    let status = `The list is live, newest first. It folds repeated events, and keeps ${ROWS_MAX} rows.`;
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
 * Feeds the list until `signal` aborts.
 * @param {View} view @param {EventList} list @param {Record<string, string>} filters @param {AbortSignal} signal
 */
async function follow(view, list, filters, signal) {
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
            if (error && !error.unreachable)
              patch(list.status, `${error.code}: ${error.meaning} ${error.remedy}`);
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

/** @param {View} view */
export async function livePage(view) {
  const list = new EventList(view);
  const { form, read } = filterForm(view.route.query);
  const pause = h('button', { type: 'button', class: 'toggle' }, 'Pause');
  const problem = h('div', { hidden: '' });
  let stream = new AbortController();
  let applied = '';

  function apply() {
    const filters = read();
    const fragment = href(['events'], filters);
    if (fragment === applied && problem.hidden) return;
    applied = fragment;
    history.replaceState(null, '', fragment);
    stream.abort();
    stream = new AbortController();
    problem.hidden = true;
    list.clear(Object.values(filters).some(Boolean));
    follow(view, list, filters, AbortSignal.any([view.signal, stream.signal]))
      .catch(refusalAsValue)
      .then((error) => {
        if (!error) return;
        if (error.status === 403) throw error;
        replace(problem, refusalBox(error));
        problem.hidden = false;
        patch(list.status, 'The stream has ended. Press Filter to start it again.');
      })
      .catch((error) => view.fail(error));
  }

  form.append(pause);
  form.addEventListener('change', apply);
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    apply();
  });
  pause.addEventListener('click', () => {
    list.paused = !list.paused;
    replace(pause, list.paused ? 'Resume' : 'Pause');
    list.draw();
  });
  list.body.addEventListener('focusin', () => list.drawSoon());
  list.body.addEventListener('focusout', () => list.drawSoon());
  apply();
  view.show(
    lead(list.heading, reportedList()),
    h(
      'section',
      { class: 'card live events' },
      form,
      problem,
      list.status,
      tableAround(EVENT_COLUMNS, list.body),
    ),
  );
}
