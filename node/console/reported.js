// Builds the values of the pages from the node's JSON, for a node that serves no verifier. A value that only the
// verifier can compute is null.

/** @import { Epoch, Finding, ItemDetails, Rule, RuleList, Subject, Validator, Validators } from './types.js' */

/**
 * @param {any} reply
 * @returns {Validators}
 */
export function reportedValidators(reply) {
  /** @type {Validator[]} */
  const validators = reply.validators.map((/** @type {any} */ { index, name, ed25519, link = null }) => {
    return { index, name, ed25519, link, present: link && link.state !== 'missing', heartbeat: null, failure: null };
  });
  const present = validators.some((one) => one.link) ? validators.filter((one) => one.present).length : null;
  return { node: null, epoch: reply.epoch, quorum: reply.quorum, validators, present, newest_age_ms: null };
}

/**
 * @param {any} reply
 * @returns {Epoch[]}
 */
export function reportedEpochs(reply) {
  const validators = reportedValidators(reply).validators.map((one) => one.name);
  return [{ epoch: reply.epoch, protocol: null, from_height: null, quorum: reply.quorum, validators, joined: [], left: [], new_keys: [] }];
}

/**
 * @param {any} reply
 * @returns {ItemDetails}
 */
export function reportedItem({ id, kind, outcome, event, height, index, records = [] }) {
  const unknown = { time_ms: null, view: null, author: null, proposer: null, producer_name: null };
  const record = (/** @type {any} */ { topic, partition, seq }) => ({ topic, partition, seq, score: null, rule: null, message: null });
  return { id, kind, outcome, event, height, index, records: records.map(record), ...unknown };
}

/**
 * @param {any} reply
 * @returns {RuleList}
 */
export function reportedRuleList(reply) {
  const unknown = { by: null, by_name: null };
  /** @type {Rule[]} */
  const rules = reply.rules.flatMap((/** @type {any} */ { rule }) => (rule ? [{ ...rule, ...unknown }] : []));
  const first = rules.filter(({ action }) => action === 'suspend').map((rule) => ({ rule, suspends: null }));
  return { count: rules.length, rules: rules.sort((a, b) => b.made_at_ms - a.made_at_ms), switches: { count: first.length, first }, extent: null };
}

/**
 * @param {{kind: string, value: string, scope: string|null, score: any, parameters: any, lists: any}} request
 * @returns {Subject}
 */
export function reportedSubject({ kind, value, scope, score, parameters, lists }) {
  const { rules, switches } = reportedRuleList(lists);
  const unknown = { tenant: null, current_bp: null, counted: null };
  /** @type {Finding[]} */
  const findings = (score.content?.findings ?? []).map((/** @type {any} */ finding) => ({ ...finding, ...unknown }));
  return {
    kind,
    value,
    tenant: score.content?.tenant ?? scope ?? '*',
    tenants: [],
    shared: Boolean(parameters.content.shared_findings),
    now_ms: score.as_of.time_ms,
    score_bp: null,
    deny_bp: parameters.content.deny_score,
    lift_bp: parameters.content.lift_score,
    half_life_ms: parameters.content.half_life_ms,
    curve: [],
    below_deny_ms: null,
    below_lift_ms: null,
    corroboration: null,
    findings: findings.sort((a, b) => Number(b.at_ms) - Number(a.at_ms)),
    folded: false,
    rules: rules.filter(({ action }) => action !== 'suspend'),
    switches,
    extent: null,
    effective: null,
    exceptions: [],
    agreeing: [],
  };
}
