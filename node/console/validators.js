// The page of the validators and their epochs.

import { ApiError } from './api.js';
import { failedPage, proven } from './badges.js';
import { h, isolated } from './dom.js';
import { clock, duration, listed, number, plural, short } from './format.js';
import { card, failedProof, lead, note, nowrap, refusalBox, table, toned } from './parts.js';
import { blockLink } from './routes.js';
import { refusalAsValue } from './view.js';

/** @import { Content } from './dom.js' */
/** @import { Tone } from './parts.js' */
/** @import { ValidatorLink } from 'answers' */
/** @import { Epoch, Result, Validator, Validators } from './types.js' */
/** @import { View } from './view.js' */

/** Each validator sends a heartbeat every second, so a smaller offset says nothing about its clock. */
const OFFSET_MIN_MS = 2000;

/** Returns the reason why the heartbeats do not show who is online. @param {Validators} set */
export function whyUnknown({ newest_age_ms }) {
  if (newest_age_ms === null) return 'Heartbeats need the permission node.';
  return `The newest heartbeat is ${duration(newest_age_ms)} old. The node repeats old heartbeats, or a clock is wrong.`;
}

/** Returns a sentence that names the absent validators, or an empty text. @param {Validators} set */
export function absence(set) {
  const names = set.validators.filter((one) => one.present === false).map((one) => one.name);
  return names.length > 0 ? `The node has no recent heartbeat of ${listed(names)}. ` : '';
}

/** @param {Validators} set @returns {[Tone, string]} */
function conclusion({ validators, quorum, present }) {
  const total = plural(validators.length, 'validator');
  const needed = `${quorum} ${quorum === 1 ? 'is' : 'are'} needed.`;
  if (present === null) return ['neutral', `The state of ${total} is unknown; ${needed}`];
  const count = `${present} of ${total} ${present === 1 ? 'is' : 'are'} online; ${needed}`;
  if (present < quorum) return ['failed', `No quorum: ${count}`];
  return [present < validators.length ? 'warning' : 'ok', count];
}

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
  return ['no link', link.error && [': ', isolated(link.error)]];
}

/** @param {Validator} validator @param {Validator[]} all @returns {Content[]} */
function validatorCells(validator, all) {
  const { name, ed25519, present, heartbeat, failure, link } = validator;
  const state =
    present === null ? 'unknown' : toned(present ? 'ok' : 'failed', present ? 'online' : 'missing');
  let beat = /** @type {Content} */ (present === false && !heartbeat ? 'none' : 'unknown');
  if (heartbeat) beat = nowrap(clock(heartbeat.time_ms));
  if (failure)
    beat = h(
      'span',
      { 'data-proof': 'failed', 'data-code': failure.code, title: failure.meaning },
      toned('failed', failure.code),
    );
  const build = link?.build ? [isolated(link.build), note(isolated(`protocol ${link.supports}`))] : 'unknown';
  return [
    h('strong', {}, isolated(name)),
    nowrap(state),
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

/** @param {Result<Epoch[]> | ApiError} result */
function epochsTable(result) {
  if (result instanceof ApiError) return refusalBox(result);
  if (result.proof === 'failed') return failedProof(result.failure);
  return table(
    ['Epoch', 'From height', 'Protocol', 'Validators', 'Change'],
    result.value.map((one) => [
      number(one.epoch),
      one.from_height ? blockLink(one.from_height) : 'unknown',
      one.protocol ?? 'unknown',
      `${one.validators.length}, quorum ${one.quorum}`,
      isolated(change(one)),
    ]),
  );
}

/** @param {View} view */
export function validatorsPage(view) {
  return view.run(async () => {
    const chain = await view.chain();
    const result = await chain.validators(view.signal);
    if (result.proof === 'failed') return view.show(failedPage(result.failure));
    const readAt = Date.now();
    const epochs = await chain.epochs(view.signal).catch(refusalAsValue);
    const set = result.value;
    const details = set.present === null ? whyUnknown(set) : absence(set);
    const protocol =
      epochs instanceof ApiError || epochs.proof === 'failed' ? null : epochs.value[0]?.protocol;
    view.show(
      lead(
        toned(...conclusion(set)),
        h(
          'p',
          {},
          details,
          protocol ? ` Protocol version ${protocol} is active.` : '',
          ` The page shows the state at ${clock(readAt)}.`,
        ),
        proven(result),
      ),
      card(
        'Validators',
        table(
          ['Name', 'State', 'Last heartbeat', 'Clock', 'Height', 'Link from here', 'Build', 'Ed25519 key'],
          set.validators.map((one) => validatorCells(one, set.validators)),
        ),
        note(
          'A validator counts if its signed heartbeat is at most 5 s older than the newest one. The links and builds are reported by the node, without proof.',
        ),
      ),
      card('Epochs', epochsTable(epochs)),
    );
  });
}
