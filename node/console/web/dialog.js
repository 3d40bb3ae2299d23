// The dialog of an action: the local process's preview, one confirmation with a reason, and the outcome.
//
// The button confirms only the preview on the screen. Each changed choice disables it until the new preview is shown.

import { choices } from './choices.js';
import { h, isolated, patch, replace, select } from './dom.js';
import { DAY_MS, HOUR_MS } from './format.js';
import { ask, frame, operator } from './local.js';
import { STATES, effectOf, outcomeOf } from './outcome.js';
import { note, prose, toned } from './parts.js';
import { describe, headline, needsReason, verbOf } from './preview.js';
import { guessSubject } from './routes.js';
import { confirm, track, tracked } from './tracker.js';

/** @import { ApiError } from './api.js' */
/** @import { Content } from './dom.js' */
/** @import { Action } from './preview.js' */
/** @import { Way } from './ways.js' */

/** The chain refuses a longer reason. */
const REASON_BYTES_MAX = 256;

const dialog = h('dialog', { id: 'act', 'aria-labelledby': 'act-title' });
/** Aborts when the dialog closes, or gets other content. */
let leave = new AbortController();
/** The id of the action whose outcome the dialog shows. @type {string | null} */
let watched = null;

/** @param {HTMLElement} body @param {string} state */
function present(body, state) {
  leave.abort();
  leave = new AbortController();
  replace(dialog, body);
  dialog.dataset.state = state;
  if (!dialog.isConnected) document.body.append(dialog);
  if (!dialog.open) dialog.showModal();
  return leave.signal;
}

/** @param {Content} text */
function heading(text) {
  return h('h2', { id: 'act-title', tabindex: -1 }, text);
}

/** The second half of a double click would hit the button that the first half has brought. @param {string} label @param {() => void} onClick */
function button(label, onClick = () => dialog.close()) {
  const element = h('button', { type: 'button' }, label);
  element.addEventListener('click', ({ detail }) => detail > 1 || onClick());
  return element;
}

/**
 * A rejection is a lift, so its name says if an active rule ends too.
 * @param {Way} way @param {Action['preview']} preview
 */
function provenVerb({ verb, request }, { ends }) {
  if (!verb) return verbOf(request);
  return ends.every((rule) => rule.startsWith('pending'))
    ? verb
    : `${verb} and ${verbOf(request).toLowerCase()}`;
}

/** The form that previews and confirms one of several ways. */
class Confirmation {
  /** The preview on the screen, while it can be confirmed. @type {Action | null} */
  #shown = null;
  /** Aborts the last request for a preview, so that a late answer cannot replace a newer one. @type {AbortController | undefined} */
  #request;
  #way;
  #signal;
  #title = heading('');
  #preview = h(
    'div',
    { class: 'act-preview', role: 'status' },
    note('Your console process reads the proven state…'),
  );
  #risk = h('div', { class: 'act-part' });
  #choices = h('fieldset', { class: 'act-part' });
  #reason = h('input', {
    required: '',
    pattern: '.*\\S.*',
    autocomplete: 'off',
    placeholder: 'A ticket, or a few words for the audit log',
  });
  #submit = h('button', { type: 'submit', class: 'primary' });

  /** @param {Way[]} ways @param {string} reason */
  constructor(ways, reason) {
    [this.#way] = ways;
    this.#reason.value = reason;
    replace(
      this.#choices,
      choices(frame.api, ways, (way) => this.load(way)),
    );
    const signer = note('Signs with the key of ', isolated(operator()?.name ?? 'this console'), '.');
    const form = h(
      'form',
      { class: 'act-body' },
      [this.#title, this.#choices, this.#preview, this.#risk],
      needsReason(this.#way.request) && h('label', {}, 'Reason', this.#reason),
      h('div', { class: 'act-foot' }, signer, button('Cancel'), this.#submit),
    );

    form.addEventListener('submit', (event) => {
      event.preventDefault();
      this.#confirm();
    });
    this.#reason.addEventListener('input', () => {
      const isLong = new TextEncoder().encode(this.#reason.value.trim()).length > REASON_BYTES_MAX;
      this.#reason.setCustomValidity(isLong ? `A reason has at most ${REASON_BYTES_MAX} bytes.` : '');
    });
    this.#signal = present(form, 'loading');
    this.#focus();
  }

  #focus() {
    (this.#reason.isConnected ? this.#reason : this.#title).focus();
  }

  /** @param {string} state @param {Action | null} [action] */
  #enter(state, action = null) {
    this.#shown = action;
    this.#submit.disabled = !action;
    this.#choices.disabled = state === 'sending';
    dialog.dataset.state = state;
  }

  async load(way = this.#way) {
    const verb = way.verb ?? verbOf(way.request);
    if (!this.#request || way !== this.#way) replace(this.#title, `${verb}…`);
    this.#request?.abort();
    this.#request = new AbortController();
    const signal = AbortSignal.any([this.#signal, this.#request.signal]);

    this.#way = way;
    this.#enter('loading');
    replace(this.#submit, verb);
    replace(this.#risk);

    try {
      /** @type {Action} */
      const action = await ask('actions', way.request, signal);
      if (signal.aborted) return;
      if (action.state === 'previewed') return this.#show(action, provenVerb(way, action.preview));
      track(action);
      showOutcome(action, way);
    } catch (error) {
      if (!signal.aborted) this.#refuse(/** @type {ApiError} */ (error));
    }
  }

  /** @param {Action} action @param {string} verb */
  #show(action, verb) {
    const { preview } = action;
    const box = h('input', { type: 'checkbox', required: '' });
    replace(this.#title, headline(preview, verb));
    replace(this.#submit, verb);
    replace(this.#preview, describe(preview));
    replace(
      this.#risk,
      preview.risk &&
        h(
          'label',
          { class: 'act-risk notice warning' },
          box,
          h('span', {}, prose(preview.risk), ' ', h('strong', {}, 'I accept this risk.')),
        ),
    );
    this.#enter('previewed', action);
  }

  /** @param {ApiError} error */
  #refuse({ status, code, meaning, detail, remedy, unreachable }) {
    if (status === 401) return dialog.close();
    const again = button('Try again', () => {
      this.#focus();
      this.load();
    });
    replace(this.#risk);
    replace(
      this.#preview,
      h('p', { 'data-code': code }, toned('failed', h('strong', {}, 'Nothing was signed.'))),
      h('p', {}, prose(unreachable ? meaning : detail), ' ', prose(remedy)),
      h('div', {}, again),
    );
    this.#enter('refused');
  }

  async #confirm() {
    const action = this.#shown;
    if (!action) return;
    const reason = this.#reason.value.trim();
    const accept_risk = this.#risk.querySelector(':checked') !== null;
    this.#title.focus();
    this.#enter('sending');

    try {
      await confirm(action, { reason, accept_risk });
      if (!this.#signal.aborted) showOutcome(action, this.#way, reason);
    } catch (error) {
      if (!this.#signal.aborted) this.#refuse(/** @type {ApiError} */ (error));
    }
  }
}

/** Shows the preview of the first way, and offers the others. @param {Way[]} ways */
export function openDialog(ways, reason = '') {
  new Confirmation(ways, reason).load();
}

/** @param {Action} confirmed @param {Way} [way] It is unknown after a reload. */
function showOutcome({ id, preview }, way, reason = '') {
  const verb = way && provenVerb(way, preview);
  const title = heading(headline(preview, verb));
  const outcome = h('div', { class: 'act-part', role: 'status' });
  const agents = h('div', { class: 'act-part', 'aria-live': 'polite' });
  const again = button('Preview again', () => way && openDialog([way], reason));
  const foot = h('div', { class: 'act-foot' }, again, button('Close'));
  const signal = present(h('div', { class: 'act-body' }, title, outcome, agents, foot), 'sending');

  function draw() {
    const action = tracked.get(id);
    if (!action || dialog.dataset.state === 'done') return;
    dialog.dataset.state = action.state === 'previewed' ? 'unconfirmed' : action.state;
    patch(outcome, outcomeOf(action));
    again.hidden = !way || !['failed', 'previewed'].includes(action.state);
    const shouldPass =
      verb === 'Unblock' || preview.effect === 'allow' || preview.action === 'false_positive_event';
    if (action.state === 'done') replace(agents, effectOf(action, shouldPass, signal));
  }

  watched = id;
  document.addEventListener('cybermesh:tracked', draw, { signal });
  signal.addEventListener('abort', () => {
    watched = null;
    if (!tracked.get(id)?.open) tracked.delete(id);
    showTracked();
  });
  draw();
  showTracked();
  title.focus();
}

/** Lists above the page the actions whose dialog was closed before their outcome. */
function showTracked() {
  const others = [...tracked.values()].filter(({ id }) => id !== watched);
  const notices = others.map((action) => {
    const [tone, title] = STATES[action.state];
    return h(
      'div',
      { class: `notice act-tracked ${tone}`, 'data-key': action.id },
      h('p', {}, toned(tone, h('strong', {}, title)), ' ', h('span', {}, headline(action.preview))),
      button('Details', () => showOutcome(action)),
    );
  });
  patch(select('#tracked', HTMLElement), notices);
}

/** Asks for a subject, and then offers to block or to allow it. */
export function openSubjectForm() {
  const field = h('input', {
    required: '',
    pattern: '.*\\S.*',
    autocomplete: 'off',
    autocapitalize: 'off',
    spellcheck: 'false',
  });
  const form = h(
    'form',
    { class: 'act-body' },
    heading('Block or allow'),
    h('label', {}, 'Address, prefix or name', field),
    note(prose('For example `203.0.113.7`, `198.51.100.0/24`, `*.evil.example` or `user mallory`')),
    h('div', { class: 'act-foot' }, button('Cancel'), h('button', { class: 'primary' }, 'Preview')),
  );
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    // The local process refuses a mistyped address, which a guess would take for a user.
    const { kind, value, certain } = guessSubject(field.value.trim());
    const subject = { kind: certain ? kind : undefined, value, scope: operator()?.tenant };
    openDialog([
      { label: 'Block', request: { action: 'deny', ...subject, ttl_ms: HOUR_MS } },
      { label: 'Allow', request: { action: 'allow', ...subject, ttl_ms: DAY_MS } },
    ]);
  });
  present(form, 'subject');
  field.focus();
}

dialog.addEventListener('close', () => {
  if (dialog.open) return;
  leave.abort();
  replace(dialog);
  // The action may have removed the button that opened the dialog.
  if (document.activeElement === document.body) select('main', HTMLElement).focus({ preventScroll: true });
});
addEventListener('hashchange', () => dialog.close());
document.addEventListener('cybermesh:tracked', showTracked);
