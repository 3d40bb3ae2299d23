// Asks the node about the chain, and verifies each answer against the pinned genesis hash.
//
// The verifier gets the question together with the proofs, and builds the value from the proven bytes. Without a pinned
// hash, the verifier uses the node's own genesis, and every result is `unchecked`. Without a verifier, `reported.js`
// builds the value from the node's JSON. Refused and unanswered requests throw an `ApiError`.

import { invalidReply, nullFor } from './api.js';
import { atOneHeight, fetchLists } from './lists.js';
import { reportedEpochs, reportedItem, reportedRuleList, reportedSubject, reportedValidators } from './reported.js';
import { bytesFromBase64, loadVerifier } from './verifier.js';

/** @import { Api } from './api.js' */
/** @import { Verifier } from './verifier.js' */
/** @import { Block, Epoch, Failure, ItemDetails, ItemResult, Lookup, ReceiptReport, Result, Rule } from './types.js' */
/** @import { Coverage, Fleet, RuleList, Subject, Trust, Validators } from './types.js' */
/** @typedef {{get(): string|null, set(value: string): void}} Stored A text that outlives the page. */

/** Heartbeats that are older than 30 s say nothing about the present, even allowing for a wrong clock. */
const HEARTBEAT_AGE_MS = 30_000;
/** A page resolves at most 16 names and 16 findings, because each one costs a request. */
const LOOKUPS_MAX = 16;
/** A full cache of names and findings is emptied. */
const CACHED_MAX = 1024;

/**
 * Loads the verifier and the node's genesis. Call the function again after the pinned hash has changed.
 * @param {Api} api
 * @param {string|null} pinned
 * @param {Stored|null} memory The epoch memory of the pinned chain.
 * @returns {Promise<Chain>}
 */
export async function openChain(api, pinned, memory) {
  const module = await api.bytes('/console/verifier.wasm').catch(nullFor(404));
  // A browser may have WebAssembly switched off.
  const verifier = module && (await loadVerifier(module).catch(() => null));
  /** @type {Trust} */
  const trust = { proof: 'unchecked', reason: null, failure: null, pinned, node_genesis: null };
  if (!verifier) {
    const node_genesis = String((await api.json('/v1/status')).chain);
    if (!pinned || pinned === node_genesis) return new Chain(api, null, { ...trust, node_genesis, reason: 'no-verifier' });
    const failure = {
      code: 'genesis.other',
      meaning: 'The genesis does not match the trusted hash, so it belongs to a different chain.',
      remedy: 'Get the genesis and its hash from a source that you trust.',
      detail: `the node reports the genesis hash ${node_genesis}, but the trusted hash is ${pinned}`,
    };
    return new Chain(api, null, { ...trust, node_genesis, proof: 'failed', failure });
  }
  const genesis = await api.bytes('/v1/genesis');
  const hash = verifier.call('genesis_hash', {}, genesis);
  trust.node_genesis = hash.ok ? hash.value : null;
  const opened = verifier.call('open', { genesis: pinned ?? trust.node_genesis }, genesis);
  if (!opened.ok) return new Chain(api, verifier, { ...trust, proof: 'failed', failure: opened.failure });
  return new Chain(api, verifier, pinned ? { ...trust, proof: 'verified' } : { ...trust, reason: 'no-genesis' }, memory);
}

/** An optional part of a page may be forbidden, unknown, pruned or throttled. */
const optional = nullFor(403, 404, 410, 429);

export class Chain {
  #api;
  #memory;
  /** The name that the node gave itself in its last answer about the validators. @type {string|null|undefined} */
  #node;
  /** The newest epoch that the verifier knows. */
  #epoch = 0;
  /** @type {Map<string, any>} */
  #cache = new Map();

  /**
   * @param {Api} api
   * @param {Verifier|null} verifier
   * @param {Trust} trust
   * @param {Stored|null} [memory]
   */
  constructor(api, verifier, trust, memory = null) {
    this.#memory = memory;
    this.#api = api;
    this.verifier = verifier;
    this.trust = trust;
  }

  /**
   * Fetches an answer and verifies it. If the epoch changes meanwhile, the function asks again.
   * @param {string} operation
   * @param {() => Promise<any>} ask Returns the question and the node's replies, as the operation expects them.
   * @param {(request: any) => {value: any, height?: number, time_ms?: number}} reported Reads the node's JSON.
   * @returns {Promise<Result<any>>}
   */
  async #prove(operation, ask, reported) {
    const { failure, reason } = this.trust;
    if (failure) return { proof: 'failed', failure };
    // The loop terminates, because each further round needs a verified epoch change.
    for (;;) {
      const behind = this.verifier && (await this.#recall(this.verifier));
      if (behind) return { proof: 'failed', failure: behind };
      const epoch = this.#epoch;
      const request = await ask();
      if (!this.verifier) {
        const { value, height = null, time_ms = null } = readReported(reported, request);
        return { proof: 'unchecked', reason: 'no-verifier', value, height, time_ms };
      }
      const answer = this.verifier.call(operation, request);
      // Another tab may have verified a later epoch meanwhile.
      if (!this.#remember(this.verifier).ok) continue;
      if (answer.ok) return reason ? { ...answer.value, proof: 'unchecked', reason } : { ...answer.value, proof: 'verified' };
      const refused = answer.needs_epoch ? await this.#follow(this.verifier) : null;
      if (refused || epoch === this.#epoch) return { proof: 'failed', failure: refused ?? answer.failure };
    }
  }

  /**
   * Stores the verifier's epochs, unless the stored ones go further or differ.
   * @param {Verifier} verifier
   */
  #remember(verifier) {
    const remembered = this.#memory?.get() || null;
    const answer = verifier.call('memory', { remembered });
    if (answer.ok && answer.value !== remembered) this.#memory?.set(answer.value);
    return answer;
  }

  /**
   * Follows the epoch changes up to the stored memory, so that neither a reload nor a restart revives retired keys.
   * @param {Verifier} verifier
   * @returns {Promise<Failure|null>}
   */
  async #recall(verifier) {
    for (;;) {
      const epoch = this.#epoch;
      const answer = this.#remember(verifier);
      if (answer.ok) return null;
      if (answer.needs_epoch) await this.#follow(verifier);
      if (epoch === this.#epoch) return answer.failure;
    }
  }

  /**
   * Fetches and verifies the next epoch changes.
   * @param {Verifier} verifier
   * @returns {Promise<Failure|null>}
   */
  async #follow(verifier) {
    const from_epoch = this.#epoch;
    const reply = await this.#api.json('/v1/epoch-changes', { from_epoch });
    if (from_epoch !== this.#epoch) return null;
    const answer = verifier.call('follow', { reply });
    // The epoch changes before a refused one stay valid.
    const epoch = verifier.call('epoch', {});
    if (epoch.ok) this.#epoch = epoch.value;
    this.#remember(verifier);
    return answer.ok ? null : answer.failure;
  }

  /** Returns the name that the node gives itself. A request is needed only if no page has asked for the validators. */
  async nodeName() {
    if (this.#node === undefined) await this.#askValidators();
    return this.#node;
  }

  /** @param {AbortSignal} [signal] */
  async #askValidators(signal) {
    const reply = await this.#api.json('/v1/validators', {}, signal);
    this.#node = typeof reply.node === 'string' ? reply.node : null;
    return reply;
  }

  /**
   * Returns the validators with their verified heartbeats.
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<Validators>>}
   */
  async validators(signal) {
    /** @type {any} */
    let reply;
    const ask = async () => ({ reply: (reply = await this.#askValidators(signal)), now_ms: Date.now() });
    const result = await this.#prove('validators', ask, () => ({ ...reply.as_of, value: reportedValidators(reply) }));
    if (result.proof === 'failed') return result;
    result.value.node = this.#node;
    const isOld = result.value.newest_age_ms > HEARTBEAT_AGE_MS;
    if (isOld) result.value.present = null;
    for (const validator of result.value.validators) {
      if (isOld) validator.present = null;
      validator.link = reply.validators.find((/** @type {any} */ one) => one.name === validator.name)?.link ?? null;
    }
    return result;
  }

  /**
   * Returns the epochs, newest first. Without a verifier, the list has only the current epoch.
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<Epoch[]>>}
   */
  epochs(signal) {
    const ask = async () => ({ reply: await this.#askValidators(signal) });
    return this.#prove('epochs', ask, ({ reply }) => ({ ...reply.as_of, value: reportedEpochs(reply) }));
  }

  /**
   * @param {number} height 0 means the newest certified block.
   * @param {{from?: number, items?: number}} [range] The items to list.
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<Block>>}
   */
  async block(height, range = {}, signal) {
    /** @type {any} */
    let reply;
    const ask = async () => ({ height, reply: (reply = await this.#api.json(`/v1/blocks/${height || 'newest'}`, range, signal)) });
    const reported = () => ({ ...reply.decision, value: { decision: reply.decision, header: null } });
    const result = await this.#prove('block', ask, reported);
    if (result.proof !== 'failed') result.value.items = Array.isArray(reply.items) ? reply.items : [];
    return result;
  }

  /**
   * Returns an event, or any other item, with its receipt and its outbound records.
   * @param {string} id
   * @param {AbortSignal} [signal]
   * @returns {Promise<ItemResult>}
   */
  async event(id, signal) {
    /** @type {any} */
    let reply;
    const ask = async () => {
      reply = await this.#api.json(`/v1/events/${encodeURIComponent(id)}`, { receipt: true, records: true }, signal);
      const path = `/v1/blocks/${Number(reply.height)}`;
      return { id, reply, block: this.verifier && (await this.#api.json(path, { items: 0 }, signal).catch(optional)) };
    };
    const result = await this.#prove('item', ask, () => ({ height: reply.height, value: reportedItem(reply) }));
    if (result.proof !== 'failed' && result.value.event) {
      result.value.producer_name = await this.name(result.value.event.producer, signal);
    }
    // The lookup may have shown a later epoch, so the report comes after it.
    const receipt = receiptOf(reply);
    let report = receipt && this.recheck(receipt);
    // A valid receipt may belong to another item, so its facts must not appear.
    if (result.proof === 'failed' && report?.ok) report = null;
    if (report?.ok) this.#memory?.set(report.memory_after);
    return { ...result, receipt, report };
  }

  /**
   * Returns an item with one request, without its records and names.
   * @param {string} id
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<ItemDetails>>}
   */
  item(id, signal) {
    const ask = async () => ({ id, reply: await this.#api.json(`/v1/events/${encodeURIComponent(id)}`, { receipt: Boolean(this.verifier) }, signal) });
    return this.#prove('item', ask, ({ reply }) => ({ value: reply }));
  }

  /**
   * Verifies a receipt against the genesis and the epochs of this chain. The result is null without a verifier.
   * @param {Uint8Array} receipt
   * @returns {ReceiptReport|null}
   */
  recheck(receipt) {
    if (!this.verifier) return null;
    const memory = this.verifier.call('memory', {});
    const genesis = this.trust.pinned ?? this.trust.node_genesis ?? '';
    return this.verifier.receipt(receipt, genesis, { memory: this.#memory?.get() ?? (memory.ok ? memory.value : null) });
  }

  /**
   * Returns the score, the findings and the rules of a subject, all at one height.
   * @param {string} kind
   * @param {string} value
   * @param {string|null} [tenant] Without a tenant, the function shows the highest score that the client may read.
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<Subject>>}
   */
  async subject(kind, value, tenant = null, signal) {
    const result = await this.score(kind, value, tenant, signal);
    if (result.proof === 'failed') return result;
    const { findings, rules, effective, switches } = result.value;
    const cited = [...new Set([effective, ...rules].flatMap((rule) => rule?.rests_on ?? []))].slice(0, LOOKUPS_MAX);
    const unlisted = { at_ms: null, producer: null, tenant: null, current_bp: null, verdict: /** @type {const} */ ('none'), counted: null };
    const evidence = cited.map((event) => findings.find((one) => one.event === event) ?? { event, ...unlisted });
    // The lookups go to the events behind the rules, and then to the findings that count.
    findings.sort((a, b) => Number(b.counted) - Number(a.counted));
    const all = [...new Set([...evidence, ...findings])];
    for (const finding of all.slice(0, LOOKUPS_MAX)) Object.assign(finding, await this.#finding(finding.event, signal));
    const names = await this.names(all.flatMap((finding) => finding.producer ?? []), signal);
    for (const finding of all) finding.producer_name = names.get(finding.producer ?? '') ?? null;
    await this.#nameOperators(rules, switches, signal);
    result.value.evidence = evidence;
    return result;
  }

  /**
   * Returns a subject without the names, titles and `evidence` that need further requests.
   * @param {string} kind
   * @param {string} value
   * @param {string|null} tenant
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<Subject>>}
   */
  async score(kind, value, tenant, signal) {
    /** @type {any} */
    let score;
    const ask = async () => {
      score = await this.#api.json(`/v1/state/${encodeURIComponent(kind)}/${encodeURIComponent(value)}`, { proof: true, tenant }, signal);
      const height = score.as_of?.height;
      const [parameters, lists] = await Promise.all([
        this.#api.json('/v1/state/parameters', { proof: true, height }, signal),
        this.verifier
          ? fetchLists(this.#api, this.verifier, { rules: true, tenant, height }, signal)
          : this.#api.json('/v1/rules', { kind, value, height }, signal),
      ]);
      return { kind, value, tenant, scope: tenant, score, parameters, lists };
    };
    const result = await atOneHeight(() => this.#prove('subject', ask, (request) => ({ ...score.as_of, value: reportedSubject(request) })));
    if (result.proof !== 'failed') result.value.tenants = score.tenants ?? [];
    return result;
  }

  /**
   * Returns the rules of `*` and of the client's tenants, all at one height.
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<RuleList>>}
   */
  async rules(signal) {
    const ask = async () => ({
      lists: await (this.verifier ? fetchLists(this.#api, this.verifier, { rules: true }, signal) : this.#api.json('/v1/rules', {}, signal)),
    });
    const result = await atOneHeight(() => this.#prove('rules', ask, ({ lists }) => ({ ...lists.as_of, value: reportedRuleList(lists) })));
    if (result.proof !== 'failed') await this.#nameOperators(result.value.rules, result.value.switches, signal);
    return result;
  }

  /**
   * Returns the agents of the client's tenants, all at one height. The result is null without a verifier.
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<Fleet>|null>}
   */
  agents(signal) {
    return this.#proveAgents('agents', {}, signal);
  }

  /**
   * Returns the agents that a rule about a subject binds, with their states. The result is null without a verifier.
   * @param {{kind: string, value: string, tenant: string|null}} question
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<Coverage>|null>}
   */
  async coverage(question, signal) {
    const result = await this.#proveAgents('coverage', question, signal);
    if (result && result.proof !== 'failed') await this.#nameOperators([], result.value.switches, signal);
    return result;
  }

  /** @param {'agents'|'coverage'} operation @param {{tenant?: string|null}} question @param {AbortSignal} [signal] */
  async #proveAgents(operation, question, signal) {
    const { verifier } = this;
    if (!verifier) return null;
    const wanted = { agents: true, rules: operation === 'coverage', tenant: question.tenant };
    const ask = async () => ({ ...question, lists: await fetchLists(this.#api, verifier, wanted, signal) });
    return atOneHeight(() => this.#prove(operation, ask, () => ({ value: null })));
  }

  /**
   * @param {Rule[]} others
   * @param {RuleList['switches']} switches
   * @param {AbortSignal} [signal]
   */
  async #nameOperators(others, switches, signal) {
    const rules = [...switches.first.map(({ rule }) => rule), ...others];
    const names = await this.names(rules.flatMap((rule) => rule.by ?? []), signal);
    for (const rule of rules) rule.by_name = names.get(rule.by ?? '') ?? null;
  }

  /**
   * Returns the registered names of the first keys.
   * @param {string[]} kids
   * @param {AbortSignal} [signal]
   */
  async names(kids, signal) {
    /** @type {Map<string, Lookup>} */
    const names = new Map();
    for (const kid of [...new Set(kids)].slice(0, LOOKUPS_MAX)) names.set(kid, await this.name(kid, signal));
    return names;
  }

  /**
   * Returns the registered name of a key.
   * @param {string} kid
   * @param {AbortSignal} [signal]
   * @returns {Promise<Lookup>}
   */
  name(kid, signal) {
    const path = `/v1/state/key/${encodeURIComponent(kid)}`;
    const ask = async () => ({ kid, reply: await this.#api.json(path, { proof: true }, signal) });
    return this.#cached(path, () => this.#prove('key', ask, ({ reply }) => ({ value: reply.content?.subject ?? null })));
  }

  /**
   * Returns the facts of an event that a table of findings shows. If their proof fails, the failure replaces the type.
   * @param {string} id
   * @param {AbortSignal} [signal]
   */
  async #finding(id, signal) {
    const found = await this.#cached(`event ${id}`, async () => {
      const result = await this.item(id, signal);
      if (result.proof === 'failed') return result;
      const { event, time_ms } = result.value;
      const facts = event && { type: event.type, title: event.title, severity_id: event.severity_id, producer: event.producer, tenant: event.tenant };
      return { ...result, value: { ...facts, decided_ms: time_ms } };
    });
    return found?.code ? { type: found } : found;
  }

  /**
   * Caches a value that never changes. If its proof fails, the result is the failure.
   * @param {string} key
   * @param {() => Promise<Result<any>>} read
   */
  async #cached(key, read) {
    if (this.#cache.has(key)) return this.#cache.get(key);
    const result = await read().catch(optional);
    if (result?.proof === 'failed') return result.failure;
    if (!result || result.value === null) return null;
    if (this.#cache.size === CACHED_MAX) this.#cache.clear();
    this.#cache.set(key, result.value);
    return result.value;
  }
}

/**
 * @template T
 * @param {(request: any) => T} reported
 * @param {any} request
 */
function readReported(reported, request) {
  try {
    return reported(request);
  } catch (error) {
    throw invalidReply(String(error));
  }
}

/** @param {any} reply */
function receiptOf(reply) {
  try {
    return typeof reply?.receipt === 'string' ? bytesFromBase64(reply.receipt) : null;
  } catch {
    return null;
  }
}
