// One event: what happened and its content, and behind one badge its timeline and its proof.

import { failures } from './coverage.js';
import { ApiError } from './api.js';
import { failureSentence, scopeName, severity, unlessProven, valueOf } from './badges.js';
import { evidenceCard, linksCard } from './evidence.js';
import { h, isolated, kept, quoted, replace } from './dom.js';
import { clock, listed, number, parseHash, percent, plural, sentence, short } from './format.js';
import { placeOf } from './listing.js';
import { payloadCard } from './payload.js';
import { card, facts, failedProof, lead, mark, note, panel, refusalBox, toned } from './parts.js';
import { COPY_REJECTED, RETIRED_KEYS, lookedUp, proofPanel, proofState, stepItem } from './proof.js';
import { KINDS, blockLink, href, subjectLink } from './routes.js';
import { whetherBlocked } from './subject.js';
import { isFinding, newestVerdict, verdictBar } from './verdict.js';
import { refusalAsValue } from './view.js';

/** @import { Chain } from './chain.js' */
/** @import { Content } from './dom.js' */
/** @import { Event, Record } from 'answers' */
/** @import { Explained, ItemDetails, ItemResult, ReceiptReport, Result } from './types.js' */
/** @import { View } from './view.js' */

/** The page proves the subject's state again every 10 s, because its sentence is in the present tense. */
const EFFECT_MS = 10_000;
/** The streams that `node/local/src/produce.rs` reserves. */
const STREAMS = new Map([
  [2 ** 32 - 1, 'the stream for benchmarks'],
  [2 ** 32 - 2, 'the stream for requests of operators'],
]);

/** @param {ItemDetails} item @returns {Content} */
function conclusion({ kind, event, details, outcome }) {
  const code = outcome.code;
  if (!event) return `This ${kind} item ended as ${code}.`;
  if (code === 'agent.applied') {
    const deed = details?.acknowledgement
      ? `acknowledged the rules of height ${number(details.acknowledgement.height)}`
      : 'enrolled';
    return ['Agent ', quoted(event.entity_value), ` ${deed}.`];
  }
  const name = [
    quoted(event.title || event.type),
    event.entity_value && [' about ', quoted(`${event.entity_kind} ${event.entity_value}`)],
  ].flat();
  if (!outcome.is_final) return ['One copy of ', name, ` was rejected: ${code}.`];
  if (!outcome.applied) return [name, ` was rejected: ${code}.`];
  if (!event.title) return [name, ' was applied.'];

  const { target, role } = event.labels ?? {};
  if (!target) return [name, '.'];
  const [title, host] = [quoted(event.title), quoted(target)];
  const subject = quoted(`${event.entity_kind} ${event.entity_value}`);
  // The presets name the part that the outside address has played.
  if (role === 'malware_server' || role === 'server') return [title, ': ', host, ' called ', subject, '.'];
  if (role === 'bystander' || role === 'victim') return [title, ' between ', host, ' and ', subject, '.'];
  // A user or a host is often the victim.
  const relation = ['ip', 'cidr'].includes(event.entity_kind) ? ', from ' : ', about ';
  return [title, ' against ', host, relation, subject, '.'];
}

/** Says how severe an event is, which detector saw it, and when. @param {ItemDetails} item */
function circumstances({ event, producer_name }) {
  if (!event?.severity_id) return null;
  const detector = event.labels?.detector;
  const place = placeOf(event.labels);
  return h(
    'p',
    {},
    severity(event.severity_id),
    ` It happened at ${clock(event.created_at)}, as `,
    lookedUp(producer_name || short(event.producer)),
    ' reports',
    detector && [' from ', quoted(detector)],
    '.',
    place && [' The address is in ', isolated(place), '.'],
  );
}

/** @param {ItemDetails} item */
function outcomeStep({ outcome, records }) {
  const rejected = !outcome.applied;
  const rejection = !outcome.is_final ? 'This copy was rejected' : 'Rejected';
  return stepItem(
    rejected ? 'failed' : null,
    rejected ? rejection : 'Applied',
    h(
      'p',
      {},
      h('code', {}, outcome.code),
      ': ',
      sentence(outcome.meaning ?? ''),
      rejected && outcome.remedy && ` ${outcome.remedy}`,
    ),
    records.map(effect),
  );
}

/** @param {Record} record */
function effect({ score, rule, message }) {
  if (message) return h('p', {}, 'Rejected by ', isolated(message));
  if (score)
    return h(
      'p',
      {},
      'The block published the score of ',
      subjectLink(score.kind, score.value, score.scope),
      `: ${percent(score.score_bp)}.`,
    );
  if (!rule) return null;
  const verb = rule.lifted ? 'lifted' : 'made';
  if (rule.action === 'suspend')
    return h('p', {}, `The block ${verb} a kill switch for ${scopeName(rule.scope)}.`);
  return h(
    'p',
    {},
    `The block ${verb} a rule: ${rule.action} `,
    subjectLink(rule.kind, rule.value),
    ` for ${scopeName(rule.scope)}.`,
    rule.origin === 'policy' && !rule.lifted && [' The cause is ', isolated(rule.reason), '.'],
  );
}

/** @param {Record[]} records */
function recordsStep(records) {
  if (records.length === 0)
    return stepItem(
      'neutral',
      'No outbound record',
      h('p', {}, 'The node reports no record of this item that you may read.'),
    );
  return stepItem(
    null,
    'Outbound records',
    records.map(({ topic, partition, seq }) =>
      h('p', {}, `${topic}, partition ${partition}, number ${number(seq)}`),
    ),
  );
}

/** The chain records a time only for the first two steps. @param {ItemDetails} item @param {ReceiptReport | null} report */
function timeline(item, report) {
  const { event, details, header } = item;
  const time = (/** @type {string} */ at, /** @type {string} */ source) =>
    h('p', { class: 'muted' }, h('span', { class: 'mono' }, clock(at, 'ms')), `, ${source}`);
  const signers = report?.ok ? report.signers.filter((one) => one.signed).map((one) => one.name) : [];
  const signer =
    item.outcome.code !== 'agent.applied'
      ? 'producer'
      : details?.acknowledgement
        ? 'agent with the key'
        : 'ticket';
  return h(
    'ol',
    { class: 'steps numbered' },
    event &&
      stepItem(
        null,
        [`Signed by the ${signer} `, lookedUp(item.producer_name || short(event.producer))],
        details && h('p', {}, `The event is signed with ${listed(details.algorithms)}.`),
        time(event.created_at, `by the clock of the ${signer === 'producer' ? signer : 'host'}`),
      ),
    stepItem(
      null,
      ['Ordered in ', blockLink(item.height, `block ${number(item.height)}`)],
      h(
        'p',
        {},
        item.author && `${item.author} put the ${event ? 'event' : 'item'} into a batch. `,
        header && `${header.proposer} proposed the block in view ${number(header.view)}.`,
      ),
      time(item.time, 'the time of the block'),
    ),
    outcomeStep(item),
    report?.ok &&
      stepItem(
        null,
        `Certified by ${signers.length} of ${plural(report.signers.length, 'validator')}`,
        h('p', {}, `${listed(signers)} signed the decision.`),
      ),
    recordsStep(item.records),
  );
}

/**
 * Says what a finding does now. The records of its block show only the changes at that time.
 * @param {Event} event @param {number} height The height of the event.
 * @param {Result<Explained> | ApiError | undefined} result
 * @param {ItemDetails | null} explained The finding with the reason why it makes no rule.
 */
function effectCard({ id, tenant, title }, height, result, explained) {
  if (!result || result instanceof ApiError) return null;
  if (result.proof === 'failed') return card('Effect', failedProof(result.failure));
  if (result.value.as_of.height < height)
    return card('Effect', note('The node has no state since this event yet.'));
  const { kind, value, scores, rule: winner, other_rules } = result.value;
  const { findings = [], score_bp = 0, is_read } = scores[0] ?? {};
  const rules = winner ? [winner, ...other_rules] : other_rules;
  const finding = findings.find(({ event }) => event === id);
  const citing = rules.filter(({ rests_on }) => rests_on.includes(id));
  const score = [`the score of ${percent(score_bp)} for `, subjectLink(kind, value, tenant), '. '];
  const share = finding
    ? `This finding weighs ${percent(finding.current_bp)} in `
    : 'This event does not count in ';
  const isReported = result.proof === 'unchecked' && result.reason === 'pending';
  const subject = { ...result.value, evidence: [{ event: id, title }] };
  return panel(
    'Effect',
    [h('a', { href: href(['subject', kind, value], { tenant }) }, 'Open the subject'), unlessProven(result)],
    h('p', {}, whetherBlocked(subject, tenant, isReported, explained)),
    h(
      'p',
      {},
      is_read && [share, score],
      citing.length === 0 && winner && 'Its rule does not cite this event.',
    ),
    citing.map((rule) =>
      h(
        'p',
        {},
        `The ${rule.action} rule for ${scopeName(rule.scope)} rests on this event, and ends at ${clock(rule.expires_at, 'minutes')}.`,
      ),
    ),
  );
}

/** @param {Event} event @param {ItemDetails['details']} details */
function content(event, details) {
  const text = (/** @type {string | null | undefined} */ value) => (value ? isolated(value) : null);
  const signed = details?.acknowledgement;
  const labels = Object.entries(event.labels ?? {}).map(([name, value]) =>
    h('div', {}, `${name}: `, isolated(value)),
  );
  return card(
    'Content',
    facts([
      ['Subject', event.entity_value && subjectLink(event.entity_kind, event.entity_value)],
      ['Type', text(event.type)],
      ['Title', text(event.title)],
      [
        'Migration',
        event.migration &&
          `From version ${event.migration.from_version}. The service key ${short(event.migration.operator)} signed the labels and the payload; the producer did not.`,
      ],
      ['Labels', labels.length ? labels : null],
      ['Enforced height', signed && number(signed.height)],
      ['Outputs', signed && isolated(signed.outputs.join(', ') || 'none')],
      ['Failures', signed && (failures(signed) || 'none')],
      ['Paused until', signed?.paused_until ? clock(signed.paused_until) : null],
      ['Dropped packets', typeof signed?.dropped_packets === 'number' && number(signed.dropped_packets)],
      ['Severity', !signed && severity(event.severity_id)],
      ['Confidence', !signed && percent(event.confidence_bp)],
      ['Tenant', text(event.tenant)],
      [
        'Case',
        event.correlation_id &&
          h(
            'a',
            { href: href(['events'], { correlation_id: event.correlation_id }) },
            isolated(event.correlation_id),
          ),
      ],
      ['Producer key', h('code', {}, event.producer)],
      [
        'Position',
        [
          `number ${event.seq} in ${STREAMS.get(event.stream) ?? `stream ${event.stream}`}`,
          note('A key numbers its events in streams, so that a gap shows a lost event.'),
        ],
      ],
      ['Resource', text(event.resource)],
      ['User', text(event.trace.user)],
      ['Tenant user', text(event.trace.tenant_user)],
      ['Device', text(event.trace.device)],
      ['Device id', text(event.device_id)],
      ['Trace', text(event.trace.traceparent)],
      ['TLP', text(event.tlp)],
      ['Clearance', event.clearance || null],
      ['Layer', event.layer || null],
      [
        'Custody',
        details?.custody.length
          ? details.custody.map((one) =>
              h('p', {}, `${clock(one.at)}, key ${short(one.key)}: `, isolated(one.note)),
            )
          : null,
      ],
    ]),
  );
}

/**
 * Returns the buttons that check a changed copy of the receipt, and the original again.
 * @param {Chain} chain @param {Uint8Array} receipt @param {ReceiptReport & {ok: true}} report @param {HTMLElement} stages
 */
function experiment(chain, receipt, report, stages) {
  const flip = h('button', { type: 'button' }, 'Change one bit and check again');
  const restore = h('button', { type: 'button', disabled: '' }, 'Check the original');
  const status = h('p', { class: 'note', role: 'status' });
  const check = (/** @type {Uint8Array} */ bytes, /** @type {string} */ copy) => {
    const again = chain.recheck(bytes);

    replace(stages, proofPanel(again, chain.trust.proof === 'verified'));
    const verdict =
      proofState(again, chain.trust.proof === 'verified') === 'verified' ? 'verified' : 'unverified';
    replace(status, `${copy} is ${again.ok ? verdict : `unproven: ${again.code}`}.`);
    restore.disabled = bytes === receipt;
    // A disabled button loses the focus.
    if (restore.disabled) flip.focus();
  };
  // The first change is in the event itself. Each further one is anywhere in the receipt.
  let offset = report.item_offset;
  flip.addEventListener('click', () => {
    const changed = receipt.slice();
    changed[offset] ^= 1;
    check(changed, `A copy with one changed bit in byte ${number(offset)}`);
    offset = Math.floor(Math.random() * receipt.length);
  });
  restore.addEventListener('click', () => check(receipt, 'The original'));
  return { buttons: [flip, restore], status };
}

/** @param {View} view @param {Chain} chain @param {string} id @param {ItemResult} result */
function proofCard(view, chain, id, result) {
  const { receipt, report } = result;
  const stages = h('div');
  if (result.proof === 'failed' && report?.code !== result.failure.code)
    replace(stages, failedProof(result.failure));
  else if (report) replace(stages, proofPanel(report, chain.trust.proof === 'verified'));
  if (!receipt) return card('Proof', stages);
  const file = URL.createObjectURL(new Blob([receipt], { type: 'application/octet-stream' }));
  view.signal.addEventListener('abort', () => URL.revokeObjectURL(file));
  const trial = report?.ok ? experiment(chain, receipt, report, stages) : null;
  return card(
    'Proof',
    stages,
    h(
      'div',
      { class: 'actions' },
      h('a', { class: 'button primary', href: file, download: `${id.slice(0, 16)}.cmr` }, 'Save the receipt'),
      trial?.buttons,
    ),
    trial?.status,
    note(
      'Check a saved receipt with ',
      h('code', {}, 'cybermesh proof verify'),
      ' or with the file that ',
      h('code', {}, 'cybermesh proof save --page'),
      ' writes.',
    ),
  );
}

/** Folds the timeline and the proof behind one badge. Whatever needs a look stays open. @param {ItemResult} result @param {Content[]} cards */
function proofBadge(result, ...cards) {
  const isVerified = result.proof === 'verified';
  const badge = h(
    'span',
    { class: `badge ${isVerified ? 'ok' : 'warning'}`, 'data-proof': result.proof },
    mark(),
    isVerified ? 'Proven in this browser' : 'Not proven',
  );
  const columns = h('div', { class: 'columns' }, ...cards);
  const needsLook =
    !isVerified ||
    !result.value.event ||
    !result.value.outcome.applied ||
    columns.querySelector('[data-proof=failed]');
  return h(
    'details',
    { class: 'proof', open: needsLook ? '' : null },
    h('summary', {}, badge, ' Proof and timeline'),
    columns,
  );
}

/** @param {View} view */
export function eventPage(view) {
  const id = parseHash(view.route.parts[0] ?? null);
  return view.run(async () => {
    if (!id)
      return view.show(
        lead('This is not the id of an event.', h('p', {}, 'An id has 64 hexadecimal digits.')),
      );
    const idLine = h('p', { class: 'mono muted' }, `event ${id}`);
    const chain = await view.chain();
    const result = await chain.event(id, view.signal).catch(refusalAsValue);
    if (result instanceof ApiError) {
      if (result.status !== 404 && result.status !== 410) throw result;
      const others = h(
        'p',
        {},
        'The same digits could name a ',
        h('a', { href: href(['subject', 'file', id]) }, 'file'),
        ' or a ',
        h('a', { href: href(['subject', 'producer', id]) }, 'producer'),
        '.',
      );
      return view.show(lead('The node has no outcome for this event.', idLine), refusalBox(result), others);
    }
    const proof = proofCard(view, chain, id, result);
    if (result.proof === 'failed') return view.show(lead(failureSentence(result.failure), idLine), proof);
    if (result.report?.ok && result.report.retired_epoch !== null)
      return view.show(lead(toned('warning', `${RETIRED_KEYS}.`), idLine), proof);
    if (result.report && !result.report.ok)
      return view.show(lead(failureSentence(result.report.failure), idLine), proof);
    const { event, outcome } = result.value;
    const hasScore =
      event && outcome.applied && outcome.code !== 'agent.applied' && KINDS.includes(event.entity_kind);
    const subject =
      hasScore &&
      view.source(
        (early) => chain.subject(event.entity_kind, event.entity_value, event.tenant, view.signal, early),
        EFFECT_MS,
      );
    const finding = isFinding(result.value) ? event : null;
    const explained = finding && view.source(() => chain.explained(id, view.signal));
    const verdict = finding && view.source(() => newestVerdict(view, finding, result.value.time));
    const links = event && outcome.applied && view.source(() => chain.links(id, view.signal));
    const { details } = result.value;
    const body = kept([
      evidenceCard(details),
      event && payloadCard(event, details),
      event && content(event, details),
    ]);
    const badge = kept(proofBadge(result, card('Timeline', timeline(result.value, result.report)), proof));
    view.render(() => [
      lead(
        conclusion(result.value),
        circumstances(result.value),
        !outcome.is_final && h('p', {}, COPY_REJECTED),
      ),
      finding && verdictBar(finding, verdict?.value),
      badge,
      event &&
        subject &&
        effectCard(event, Number(result.value.height), subject.value, valueOf(explained?.value)),
      links && linksCard(event, links.value),
      body,
      idLine.cloneNode(true),
    ]);
    view.redraw();
  });
}
