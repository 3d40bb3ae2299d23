// Shows the report on a receipt as six stages, from the outcome down to the genesis. `verify.html` embeds this file.

import { h, isolated } from './dom.js';
import { clock, number, plural, short } from './format.js';
import { explanation, failedProof, mark, toned } from './parts.js';

/** @import { Content } from './dom.js' */
/** @import { Lookup, ReceiptFacts, ReceiptReport, StageName } from './types.js' */

const STAGE_TITLES = {
  outcome: 'Event and outcome',
  block: 'Block',
  decision: 'Decision',
  certificate: 'Certificate',
  validators: 'Validators',
  genesis: 'Genesis',
};
/** The step that decodes the receipt. */
const DECODE_STEP = 2;
/** The step that checks the signatures of the producer, if the verifier has the producer's keys. */
const PRODUCER_STEP = 11;
/** The limit of an outcome that is not final. */
export const COPY_REJECTED =
  'This outcome concerns only this copy. Another copy may have been applied later.';
export const RETIRED_KEYS = 'Unverified: the proof rests on retired keys';

/** Returns a text that has its own proof, or the code of that proof. @param {Exclude<Lookup, null>} found */
export function lookedUp(found) {
  if (typeof found === 'string') return isolated(found);
  return h(
    'span',
    { class: 'chip failed', 'data-proof': 'failed', 'data-code': found.code, title: found.meaning },
    mark(),
    found.code,
  );
}

/** @param {ReceiptReport} report @param {boolean} trusted @returns {'verified' | 'unchecked' | 'failed'} */
export function proofState(report, trusted) {
  if (!report.ok) return 'failed';
  return trusted && report.retired_epoch === null ? 'verified' : 'unchecked';
}

/** Returns one entry of a timeline or a proof. @param {string | null} tone @param {Content} title @param {Content[]} content */
export function stepItem(tone, title, ...content) {
  return h(
    'li',
    { class: tone },
    h('span', { class: 'dot', 'aria-hidden': 'true' }),
    h('h3', {}, title),
    ...content,
  );
}

/** @param {string} label @param {string} hash */
function hashLine(label, hash) {
  return h('p', { class: 'mono muted', title: hash }, `${label} ${short(hash, 16)}`);
}

/**
 * Describes one stage of a valid receipt.
 * @param {StageName} stage @param {ReceiptFacts} report @param {boolean} trusted @returns {Content}
 */
function stageFacts(stage, report, trusted) {
  const line = (/** @type {Content[]} */ ...content) => h('p', {}, ...content);
  const { event, decision, signers } = report;
  switch (stage) {
    case 'outcome': {
      const item = event
        ? [isolated(event.type), ' about ', isolated(event.entity_kind), ' ', isolated(event.entity_value)]
        : `The ${report.kind} item`;
      const copy = !report.outcome.is_final && ` ${COPY_REJECTED}`;
      const payload =
        report.payload_left_out && ' The receipt leaves out the payload, and proves only its hash.';
      return [
        line(item, ` ended as ${report.outcome.code}.`, copy, payload),
        report.item && h('p', { class: 'mono muted hash' }, `id ${report.item}`),
      ];
    }
    case 'block': {
      const position = `The item is number ${number(report.index + 1)} of ${number(decision.items)} in block ${number(report.height)}`;
      const path =
        report.path_length > 0 &&
        ` A Merkle path of ${plural(report.path_length, 'hash', 'hashes')} proves the position.`;
      return [line(`${position}, dated ${clock(report.time_ms)}.`, path), hashLine('root', decision.tx_root)];
    }
    case 'decision': {
      const later = `The decision is in the history that block ${number(report.certified_height)} certifies.`;
      return [
        line(report.certified_height === report.height ? 'The decision has its own certificate.' : later),
        hashLine('hash', decision.hash),
      ];
    }
    case 'certificate': {
      const count = `${signers.filter((one) => one.signed).length} of ${plural(signers.length, 'validator')}`;
      const chips = signers.map(({ name, signed }) =>
        h(
          'li',
          { class: `chip ${signed && trusted && report.retired_epoch === null ? 'ok' : 'neutral'}` },
          signed ? [mark(), name] : `${name}: not in the certificate`,
        ),
      );
      const scheme = report.scheme === 'hybrid' ? 'Ed25519 and ML-DSA-65' : 'Ed25519';
      return [
        line(`${count} signed with ${scheme}. The quorum is ${report.quorum}.`),
        h('ul', { class: 'chips' }, chips),
      ];
    }
    case 'validators':
      if (report.certified_epoch === 0) return line('The genesis names these validators.');
      return line(
        `The validators are those of epoch ${number(report.certified_epoch)}. The previous validators signed each epoch change.`,
      );
    case 'genesis':
      return [
        line(
          trusted
            ? 'The genesis has the hash that you trust.'
            : 'The genesis comes from the node, and no hash is pinned.',
        ),
        hashLine('hash', report.genesis),
      ];
  }
}

/** Lists the steps of the verifier. @param {ReceiptReport} report @param {boolean} verified */
function stepList(report, verified) {
  const result = (/** @type {ReceiptReport['steps'][number]} */ { step, state, code }) => {
    if (state === 'failed') return toned('failed', `fails (${code})`);
    if (state === 'not_reached') return toned('neutral', 'not reached');
    if (step === PRODUCER_STEP && !(report.ok && report.producer_check === 'holds'))
      return toned('neutral', 'not checked');
    return verified ? toned('ok', 'holds') : toned('neutral', 'passed');
  };
  const items = report.steps.map((one) =>
    h('li', {}, `${one.step}. ${one.name.replaceAll('_', ' ')}: `, result(one)),
  );
  return h(
    'details',
    {},
    h('summary', {}, `All ${report.steps.length} verification steps`),
    h('ol', {}, items),
  );
}

/**
 * Returns the verdict on a receipt and its stages. A refused receipt shows no value.
 * @param {ReceiptReport} report
 * @param {boolean} trusted False if the report refers to a genesis hash that the user has not named.
 */
export function proofPanel(report, trusted) {
  const undecodable = report.steps.some(
    ({ step, state: reached }) => step === DECODE_STEP && reached === 'failed',
  );
  const state = proofState(report, trusted);
  const verdict = {
    verified: toned('ok', h('strong', {}, 'Verified in this browser')),
    unchecked: toned(
      'warning',
      h('strong', {}, trusted ? RETIRED_KEYS : 'Unverified: no genesis hash is pinned'),
    ),
    failed: toned(
      'failed',
      h('strong', {}, undecodable ? 'Unproven: this page cannot read the file as a receipt' : 'Unproven'),
    ),
  }[state];
  const stages = report.stages.map(({ stage, state: reached }) => {
    const title = STAGE_TITLES[stage];
    if (report.ok)
      return stepItem(state === 'verified' ? 'ok' : 'neutral', title, stageFacts(stage, report, trusted));
    if (reached === 'failed') return stepItem('failed', title, explanation(report.failure));
    const passed = reached === 'passed';
    return stepItem(
      'neutral',
      title,
      h(
        'p',
        { class: 'muted' },
        passed ? 'This check passed, but proves nothing alone.' : 'This check was not reached.',
      ),
    );
  });
  const hasStage = !undecodable && report.stages.some((one) => one.state === 'failed');
  return h(
    'div',
    { class: 'stack', 'data-proof': state, 'data-code': report.code },
    h('p', {}, verdict, h('span', { class: 'muted' }, ` · ${plural(report.size, 'byte')}`)),
    report.ok &&
      report.retired_epoch !== null &&
      h(
        'p',
        { class: 'notice warning' },
        `The proof rests on the retired keys of epoch ${report.retired_epoch}. An attacker with these keys could have forged it. `,
        'Request the receipt again under the newest epoch.',
      ),
    !report.ok && !hasStage ? failedProof(report.failure) : h('ol', { class: 'steps' }, stages),
    report.steps.length > 0 && stepList(report, state === 'verified'),
  );
}
