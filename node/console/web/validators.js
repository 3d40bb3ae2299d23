// The tables of the validators and of their epochs.

import { withoutCommands } from './api.js';
import { h, isolated } from './dom.js';
import { duration, listed, number, short } from './format.js';
import { ago, note, pill, table, toned } from './parts.js';
import { blockLink } from './routes.js';

/** @import { Content } from './dom.js' */
/** @import { ValidatorLink } from 'answers' */
/** @import { Epoch, Validator } from './types.js' */

/** Each validator sends a heartbeat every second, so a smaller offset says nothing about its clock. */
const OFFSET_MIN_MS = 2000;

/** Compares a validator's clock with the median of those that are online. @param {Validator} validator @param {Validator[]} all */
function clockCell({ heartbeat }, all) {
  const times = all
    .flatMap((one) => (one.present && one.heartbeat ? [one.heartbeat.time_ms] : []))
    .sort((a, b) => a - b);
  const median = times[Math.floor(times.length / 2)];
  if (!heartbeat || median === undefined) return 'unknown';
  const offsetMs = heartbeat.time_ms - median;
  if (Math.abs(offsetMs) < OFFSET_MIN_MS) return 'in step';
  // The last heartbeat of a stopped validator looks like one from a slow clock.
  return offsetMs > 0 ? `${duration(offsetMs)} ahead` : `${duration(-offsetMs)} behind, or silent`;
}

/** @param {ValidatorLink | undefined} link @returns {Content} */
function linkCell(link) {
  if (!link) return 'unknown';
  if (link.state === 'own') return 'this node';
  if (link.state === 'linked')
    return link.round_trip_us === null ? 'linked' : `linked, ${duration(link.round_trip_us / 1000)}`;
  return ['no link', link.error && note(h('q', {}, isolated(withoutCommands(link.error))))];
}

/** @param {Validator} validator @param {Validator[]} all @returns {Content[]} */
function validatorCells(validator, all) {
  const { name, ed25519, present, heartbeat, failure, link } = validator;
  const state =
    present === null ? 'unknown' : pill(present ? 'ok' : 'failed', present ? 'online' : 'missing');
  let beat = /** @type {Content} */ (present === false && !heartbeat ? 'none' : 'unknown');
  if (heartbeat) beat = ago(heartbeat.time_ms);
  if (failure)
    beat = h(
      'span',
      { 'data-proof': 'failed', 'data-code': failure.code, title: failure.meaning },
      toned('failed', failure.code),
    );
  const build = link?.build ? isolated(`${link.build}, protocol ${link.supports}`) : 'unknown';
  return [
    h('strong', {}, isolated(name)),
    state,
    beat,
    clockCell(validator, all),
    number(heartbeat?.height),
    linkCell(link),
    build,
    h('code', { title: ed25519 }, short(ed25519)),
  ];
}

/** @param {Epoch} epoch */
function change({ epoch, from_height, joined, left, new_keys }) {
  if (epoch === 0) return 'The genesis named the validators.';
  if (from_height === null) return 'unknown';
  const part = (/** @type {string[]} */ names, /** @type {string} */ verb) =>
    names.length > 0 ? `${listed(names)} ${verb}. ` : '';
  return (
    part(joined, 'joined') + part(left, 'left') + part(new_keys, 'got new keys') ||
    'The members and their keys stayed.'
  );
}

/** Lists the missing validators first. @param {Validator[]} validators */
export function validatorsTable(validators) {
  const sorted = validators.toSorted((a, b) => Number(a.present) - Number(b.present));
  return table(
    ['Validator', 'State', 'Heartbeat', 'Clock', 'Height', 'Link', 'Build', 'Key'],
    sorted.map((validator) => validatorCells(validator, validators)),
  );
}

/** @param {Epoch[]} epochs */
export function epochsTable(epochs) {
  const rows = epochs.map((epoch) => [
    `Epoch ${number(epoch.epoch)}`,
    epoch.from_height ? blockLink(epoch.from_height) : 'unknown',
    epoch.protocol ?? 'unknown',
    `${epoch.validators.length}, quorum ${epoch.quorum}`,
    isolated(change(epoch)),
  ]);
  return table(['Epoch', 'From height', 'Protocol', 'Validators', 'Change'], rows);
}
