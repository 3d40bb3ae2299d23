// Asks the node about the chain, and verifies each answer against the pinned genesis hash.
//
// The verifier gets the question together with the proofs, and builds the value from the proven bytes. Without a pinned
// hash, the verifier uses the node's own genesis, and every result is `unchecked`. Refused
// and unanswered requests throw an `ApiError`.

import { ApiError, nullFor } from './api.js';
import { now } from './format.js';
import { atOneHeight, fetchLists, inWorker } from './lists.js';
import { bytesFromBase64, loadVerifier } from './verifier.js';

/** @import { Api, Dating } from './api.js' */
/** @import { Verifier } from './verifier.js' */
/** @import { Height } from 'answers' */
/** @import { Epoch, Explained, Failure, Finding, ItemDetails, ItemResult, Lookup, ReceiptReport, Result } from './types.js' */
/** @import { AgentList, PendingRuleList, RuleList, Subject } from 'answers' */
/** @import { Trust, Validators } from './types.js' */
/** @typedef {(reported: Result<any> & {proof: 'unchecked'}) => void} Early Gets the node's own answer, if the proof needs further lists. */
/**
 * @typedef {object} Request
 * @property {object} [named] The fields that the path contains.
 * @property {import('./types.js').Query} [query]
 * @property {boolean} [whole] Whether the verifier returns all pages of a list.
 * @property {Early} [early]
 * @property {Dating} [dating] `node` for a proof of the past, whose time doesn't show whether the node is current.
 */
/** @typedef {{get(): string|null, set(value: string): void}} Stored A text that outlives the page. */

/** Heartbeats that are older than 30 s say nothing about the present, even allowing for a wrong clock. */
const HEARTBEAT_AGE_MS = 30_000;
/** A page resolves at most 16 names and 16 findings, because each one costs a request. */
const LOOKUPS_MAX = 16;
/** The page verifies 1,000 fetched rows itself, in a few ms. More rows go to a worker, so that the page stays responsive. */
const ROWS_IN_PAGE_MAX = 1000;
/** A full cache of names and findings is emptied. */
const CACHED_MAX = 1024;

const NOT_BUILT = {
  meaning: "The verifier hasn't been built yet, so nothing can be shown as proven.",
  remedy:
    '`make demo` builds it in the background, which takes a few minutes; then reload this page. ' +
    'Otherwise, run `make install` and restart the node.',
};
const NOT_LOADED = {
  meaning: 'This browser cannot run the verifier, so nothing can be shown as proven.',
  remedy: 'Switch WebAssembly on, or use a newer browser.',
};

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
    const cause = module ? NOT_LOADED : NOT_BUILT;
    throw new ApiError(404, { code: 'console.verifier', ...cause, detail: '' });
  }
  const { genesis, hash } = await api.read(async (node, signal) => {
    const genesis = await node.bytes('/v1/genesis', {}, signal);
    const hash = verifier.call('genesis_hash', {}, genesis);
    return { genesis, hash, proof: hash.ok && hash.value === pinned ? 'verified' : 'failed' };
  }, 'never');
  trust.node_genesis = hash.ok ? hash.value : null;
  /** @type {import('./verifier.js').Call} */
  const opening = ['open', { genesis: pinned ?? trust.node_genesis }, genesis];
  verifier.setup.push(opening);
  const opened = hash.ok ? verifier.call(...opening) : hash;
  if (!opened.ok) return new Chain(api, verifier, { ...trust, proof: 'failed', failure: opened.failure });
  return new Chain(
    api,
    verifier,
    pinned ? { ...trust, proof: 'verified' } : { ...trust, reason: 'no-genesis' },
    memory,
  );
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
  /** Whether a proof has needed a large download, which the pages then repeat only if they must. */
  isLarge = false;

  /**
   * @param {Api} api
   * @param {Verifier} verifier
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
   * Fetches an answer and verifies it.
   * @param {string} operation The name of a call of `Query`.
   * @param {string} path
   * @param {Request} request
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<any> & {reply?: any}>}
   */
  async prove(operation, path, request, signal) {
    const { failure } = this.trust;
    if (failure) return { proof: 'failed', failure };
    return this.#api.read(
      (api, signal) => this.#proveAt(api, operation, path, request, signal),
      request.dating ?? 'answer',
      signal,
    );
  }

  /** Proves the newest decision of one node. @param {Api} api @param {AbortSignal} signal */
  newestAt(api, signal) {
    const request = { named: { height: 0 }, query: { page_size: 0 } };
    return this.#proveAt(api, 'GetHeight', '/v1/blocks/newest', request, signal);
  }

  /**
   * Sends all requests of a proof to one node. If the epoch changes meanwhile, the function starts again.
   * @param {Api} api @param {string} operation @param {string} path @param {Request} request @param {AbortSignal} [signal]
   * @returns {Promise<Result<any> & {reply?: any}>}
   */
  async #proveAt(api, operation, path, { named, query, whole, early }, signal) {
    const question = Object.fromEntries(
      Object.entries({ ...query, ...named }).filter(([, value]) => value !== null),
    );
    const { reason } = this.trust;
    // The loop terminates, because each further round needs a verified epoch change.
    for (;;) {
      const behind = await this.#recall(api, this.verifier, signal);
      if (behind) return { proof: 'failed', failure: behind };
      const epoch = this.#epoch;
      const { verifier } = this;
      const { reply, answer } = await atOneHeight(async () => {
        const reply = await api.json(path, { ...query, proof: true }, signal);
        const request = { question, whole, reply };
        let answer = verifier.call(operation, request);
        let rows = 0;
        // The loop terminates, because each round adds proven lists of one state.
        while (answer.ok && answer.value.missing) {
          early?.({ proof: 'unchecked', reason: 'pending', value: reply, height: null, time_ms: null });
          for (const list of await fetchLists(api, verifier, answer.value, signal)) {
            reply.proof.lists.push(list);
            rows += list.rows.length;
          }
          this.isLarge ||= rows > ROWS_IN_PAGE_MAX;
          answer =
            rows > ROWS_IN_PAGE_MAX
              ? await inWorker(verifier, [operation, request], signal)
              : verifier.call(operation, request);
        }
        return { reply, answer };
      });
      // Another request or tab may have verified a later epoch meanwhile.
      if (!this.#remember(verifier).ok || epoch !== this.#epoch) continue;
      if (answer.ok)
        return reason
          ? { ...answer.value, reply, proof: 'unchecked', reason }
          : { ...answer.value, reply, proof: 'verified' };
      const refused = answer.needs_epoch ? await this.#follow(api, verifier, signal) : null;
      if (refused || epoch === this.#epoch)
        return { proof: 'failed', failure: refused ?? answer.failure, reply };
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
   * @param {Api} api @param {Verifier} verifier @param {AbortSignal} [signal]
   * @returns {Promise<Failure|null>}
   */
  async #recall(api, verifier, signal) {
    for (;;) {
      const epoch = this.#epoch;
      const answer = this.#remember(verifier);
      if (answer.ok) return null;
      if (answer.needs_epoch) await this.#follow(api, verifier, signal);
      if (epoch === this.#epoch) return answer.failure;
    }
  }

  /**
   * Fetches and verifies the next epoch changes.
   * @param {Api} api @param {Verifier} verifier @param {AbortSignal} [signal]
   * @returns {Promise<Failure|null>}
   */
  async #follow(api, verifier, signal) {
    const from_epoch = this.#epoch;
    const reply = await api.json('/v1/epoch-changes', { from_epoch }, signal);
    if (from_epoch !== this.#epoch) return null;
    const answer = verifier.call('follow', { reply });
    // The epoch changes before a refused one stay valid.
    const epoch = verifier.call('epoch', {});
    if (epoch.ok) this.#epoch = epoch.value;
    if (this.#epoch !== from_epoch) verifier.setup.push(['follow', { reply }]);
    this.#remember(verifier);
    return answer.ok ? null : answer.failure;
  }

  /** Returns the name that the node gives itself. A request is needed only if no page has asked for the validators. */
  async nodeName() {
    return (this.#node ??= String((await this.#api.json('/v1/validators')).node));
  }

  /**
   * Returns the validators with their verified heartbeats.
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<Validators>>}
   */
  async validators(signal) {
    const result = await this.prove('ListValidators', '/v1/validators', {}, signal);
    if (result.proof === 'failed') return result;
    this.#node = String(result.value.node);
    const checked = this.verifier.call('presence', { reply: result.reply, now_ms: now() });
    if (!checked.ok) return { proof: 'failed', failure: checked.failure };

    const { newest_age_ms = null, validators: beats = [] } = checked.value.value ?? {};
    /** @type {Validators['validators']} */
    const validators = result.value.validators;
    for (const [index, one] of validators.entries()) {
      Object.assign(
        one,
        beats[index] ?? {
          present: one.link ? one.link.state !== 'missing' : null,
          heartbeat: null,
          failure: null,
        },
      );
      if (newest_age_ms > HEARTBEAT_AGE_MS) one.present = null;
    }
    const present = validators.some((one) => one.present !== null)
      ? validators.filter((one) => one.present).length
      : null;
    return { ...result, value: { ...result.value, present, newest_age_ms } };
  }

  /**
   * Returns the epochs, newest first.
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<Epoch[]>>}
   */
  epochs(signal) {
    return this.prove('epochs', '/v1/validators', {}, signal);
  }

  /**
   * @param {number} height 0 means the newest certified block.
   * @param {{page_token?: string, page_size?: number}} [range] The items to list.
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<Height>>}
   */
  block(height, range = {}, signal) {
    return this.prove(
      'GetHeight',
      `/v1/blocks/${height || 'newest'}`,
      { named: { height }, query: range, dating: height ? 'node' : 'answer' },
      signal,
    );
  }

  /**
   * Returns an event, or any other item, with its receipt and its outbound records.
   * @param {string} id
   * @param {AbortSignal} [signal]
   * @returns {Promise<ItemResult>}
   */
  async event(id, signal) {
    let result = await this.prove(
      'GetEvent',
      `/v1/events/${encodeURIComponent(id)}`,
      { named: { id }, query: { records: true }, dating: 'node' },
      signal,
    );
    const { reply } = result;
    if (result.proof !== 'failed') {
      const block = await this.block(Number(result.value.height), { page_size: 0 }, signal).catch(optional);
      if (block?.proof === 'failed') result = block;
      else result.value.header = block?.value.header;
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
   * Returns the links between a finding and its evidence, as the node reports them. The page of each link proves its event.
   * @param {string} id
   * @param {AbortSignal} [signal]
   * @returns {Promise<Pick<ItemDetails, 'links' | 'has_more_links'>>}
   */
  links(id, signal) {
    return this.#api.json(`/v1/events/${encodeURIComponent(id)}`, { links: true }, signal);
  }

  /**
   * Returns an item with one request, without its records.
   * @param {string} id
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<ItemDetails>>}
   */
  item(id, signal) {
    return this.prove(
      'GetEvent',
      `/v1/events/${encodeURIComponent(id)}`,
      { named: { id }, dating: 'node' },
      signal,
    );
  }

  /**
   * Returns a finding with the reason why it makes no rule.
   * @param {string} id
   * @param {AbortSignal} [signal]
   * @returns {Promise<Result<ItemDetails>>}
   */
  explained(id, signal) {
    return this.prove(
      'GetEvent',
      `/v1/events/${encodeURIComponent(id)}`,
      { named: { id }, query: { explain: true }, dating: 'node' },
      signal,
    );
  }

  /**
   * Verifies a receipt against the genesis and the epochs of this chain.
   * @param {Uint8Array} receipt
   * @returns {ReceiptReport}
   */
  recheck(receipt) {
    const memory = this.verifier.call('memory', {});
    const genesis = this.trust.pinned ?? this.trust.node_genesis ?? '';
    return this.verifier.receipt(receipt, genesis, {
      memory: this.#memory?.get() ?? (memory.ok ? memory.value : null),
    });
  }

  /**
   * Returns the score, the findings and the rules of a subject, all at one height.
   * @param {string} kind
   * @param {string} value
   * @param {string|null} [tenant] Without a tenant, the function shows the highest score that the client may read.
   * @param {AbortSignal} [signal]
   * @param {Early} [early]
   * @returns {Promise<Result<Explained>>}
   */
  async subject(kind, value, tenant = null, signal, early) {
    const result = await this.score(kind, value, tenant, signal, (reported) =>
      early?.({ ...reported, value: { ...reported.value, kind, value, findings: [], evidence: [] } }),
    );
    if (result.proof === 'failed') return result;
    const { scores, rule, other_rules } = result.value;
    /** @type {Finding[]} */
    const findings = scores[0]?.findings.map((finding) => ({ ...finding, tenant: scores[0].tenant })) ?? [];
    const cited = [...new Set([rule, ...other_rules].flatMap((one) => one?.rests_on ?? []))].slice(
      0,
      LOOKUPS_MAX,
    );
    const evidence = cited.map((event) => findings.find((one) => one.event === event) ?? { event });
    return { ...result, value: { ...result.value, findings, evidence } };
  }

  /**
   * Adds the proven facts of their events to the findings behind the rules, and then to the strongest ones.
   * @param {Explained} subject @param {AbortSignal} [signal]
   */
  async lookUpFindings({ evidence, findings }, signal) {
    for (const finding of [...new Set([...evidence, ...findings])].slice(0, LOOKUPS_MAX))
      Object.assign(finding, await this.#finding(finding.event, signal));
  }

  /**
   * Returns a subject without `findings` and `evidence`.
   * @param {string} kind
   * @param {string} value
   * @param {string|null} tenant
   * @param {AbortSignal} [signal]
   * @param {Early} [early]
   * @returns {Promise<Result<Subject>>}
   */
  score(kind, value, tenant, signal, early) {
    return this.prove(
      'GetSubject',
      `/v1/subjects/${encodeURIComponent(value)}`,
      { named: { subject: value }, query: { kind, tenant, curve: true }, early },
      signal,
    );
  }

  /**
   * Returns a page of the newest rules of `*` and of the client's tenants.
   * @param {AbortSignal} signal @param {import('./types.js').Query} filter @param {Early} [early]
   * @returns {Promise<Result<RuleList>>}
   */
  rules(signal, filter, early) {
    return this.prove('ListRules', '/v1/rules', { query: { ...filter, newest: true }, early }, signal);
  }

  /**
   * Returns all pending rules of the client's tenants.
   * @param {AbortSignal} [signal] @param {Early} [early]
   * @returns {Promise<Result<PendingRuleList>>}
   */
  pending(signal, early) {
    return this.prove('ListPendingRules', '/v1/rules/pending', { whole: true, early }, signal);
  }

  /**
   * Returns the agents of the client's tenants, all at one height. With a subject, each bound agent has its coverage.
   * @param {AbortSignal} [signal]
   * @param {{kind?: string, subject?: string, tenant?: string|null}} [question]
   * @param {Early} [early]
   * @returns {Promise<Result<AgentList>>}
   */
  agents(signal, question = {}, early) {
    return this.prove('ListAgents', '/v1/agents', { query: question, whole: true, early }, signal);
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
  async name(kid, signal) {
    const path = `/v1/state/key/${encodeURIComponent(kid)}`;
    const found = await this.#cached(path, () =>
      this.prove('GetRow', path, { named: { kind: 'key', value: kid } }, signal),
    );
    return found?.code ? found : (found?.registration?.owner ?? null);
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
      const { event, time, producer_name } = result.value;
      const facts = event && {
        type: event.type,
        title: event.title,
        severity_id: event.severity_id,
        producer: event.producer,
        tenant: event.tenant,
      };
      return { ...result, value: { ...facts, producer_name, decided_at: time } };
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

/** @param {any} reply */
function receiptOf(reply) {
  try {
    return typeof reply?.proof?.receipt === 'string' ? bytesFromBase64(reply.proof.receipt) : null;
  } catch {
    return null;
  }
}
