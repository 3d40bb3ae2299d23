// The types of the data that is no answer type. `tests/console/types.js` generates the module `answers` from the `.proto` files.
//
// Hashes and ids are hexadecimal. `_ms` means milliseconds. `_bp` means basis points (10,000 is 100 %).
// Unknown values are null. The verifier passes a number above 2^53 as a decimal string, so that it is never rounded.

/** @import { Decision, Event, Outcome } from 'answers' */

/**
 * @typedef {object} Failure
 * @property {string} code A code of `docs/reference/codes.md`, or `console.unreachable`, `console.reply`, `console.verifier`.
 * @property {string} meaning
 * @property {string} remedy
 * @property {string} detail
 */

/**
 * The answer to a question about the chain. A verified value comes only from proven bytes. An unchecked value is
 * reported by the node: no genesis hash is pinned, or the proof is still on its way. A refused request throws an `ApiError`.
 * @template T
 * @typedef {{proof: 'verified', value: T, height: number, time_ms: number}
 *   | {proof: 'unchecked', value: T, height: number|null, time_ms: number|null, reason: UncheckedReason}
 *   | {proof: 'failed', failure: Failure}} Result
 */
/** @typedef {'no-genesis'|'pending'} UncheckedReason */

/**
 * The relation between the pinned hash and the node's genesis. With `failed`, every later result fails the same way;
 * the code `genesis.other` means that the node has another genesis.
 * @typedef {object} Trust
 * @property {'verified'|'unchecked'|'failed'} proof
 * @property {UncheckedReason|null} reason
 * @property {Failure|null} failure
 * @property {string|null} pinned
 * @property {string|null} node_genesis The hash of the genesis that the node serves.
 */

/**
 * @typedef {object} Heartbeat
 * @property {number} time_ms The validator's clock.
 * @property {number} age_ms The age by the browser's clock.
 * @property {number} height The validator's newest certified height.
 */
/**
 * A validator with its verified heartbeat. `present` is null without the permission `node`.
 * `failure` says why the heartbeat was refused.
 * @typedef {import('answers').Validator & {present: boolean|null, heartbeat: Heartbeat|null, failure: Failure|null}} Validator
 */
/**
 * @typedef {object} Validators
 * @property {string|null} node The name that the answering node gives itself.
 * @property {number} epoch
 * @property {number} quorum
 * @property {Validator[]} validators
 * @property {number|null} present The number of present validators; null if the heartbeats are forbidden or old.
 * @property {number|null} newest_age_ms The age of the newest heartbeat. A large age means replay or a wrong clock.
 */
/**
 * @typedef {object} Epoch
 * @property {number} epoch
 * @property {number|null} protocol
 * @property {number|null} from_height
 * @property {number} quorum
 * @property {string[]} validators
 * @property {string[]} joined
 * @property {string[]} left
 * @property {string[]} new_keys
 */

/** @typedef {string|Failure|null} Lookup A text with its own proof. It is null if the node does not supply it. */

/** @typedef {'passed'|'failed'|'not_reached'} StepState */
/** @typedef {{step: number, name: string, state: StepState, code: string|null}} Step A step of the verifier, 1 to 12. */
/** @typedef {'outcome'|'block'|'decision'|'certificate'|'validators'|'genesis'} StageName */
/** @typedef {{stage: StageName, state: StepState, code: string|null}} Stage A group of steps. */
/**
 * The facts that a valid receipt proves.
 * @typedef {object} ReceiptFacts
 * @property {number|null} retired_epoch Not null if the proof rests on the retired keys of that epoch.
 * @property {string} kind
 * @property {string|null} item The item's id, which an event always has.
 * @property {number} item_offset The offset of a byte in the middle of the item, in the receipt.
 * @property {Outcome} outcome
 * @property {Event|null} event For a redrive, the retried event.
 * @property {boolean} payload_left_out Whether the receipt proves only the hash of the payload.
 * @property {number} index The position in the block, from 0.
 * @property {number} path_length
 * @property {number} height
 * @property {number} epoch
 * @property {number} time_ms
 * @property {number} time_us
 * @property {Decision} decision
 * @property {number} certified_height Equal to `height` if the decision has its own certificate.
 * @property {number} certified_epoch
 * @property {{name: string, signed: boolean}[]} signers All validators of the certificate's epoch.
 * @property {number} quorum
 * @property {'ed25519'|'hybrid'} scheme
 * @property {string} genesis
 * @property {'not checked'|'other keys'|'holds'} producer_check
 * @property {string} memory_after The epoch memory in hexadecimal.
 */
/**
 * The report on a receipt. `stages` has the order of `StageName`. A refused receipt has no facts.
 * @typedef {{size: number, steps: Step[], stages: Stage[]}
 *   & (({ok: true, code: null} & ReceiptFacts) | {ok: false, code: string, failure: Failure})} ReceiptReport
 */

/** @typedef {import('answers').Item & {header?: import('answers').BlockHeader}} ItemDetails An item with the header of its block. */
/**
 * `receipt` is also present if the proof failed. If the result is unchecked, the
 * report refers to the node's own genesis and proves nothing.
 * @typedef {Result<ItemDetails> & {receipt: Uint8Array<ArrayBuffer>|null, report: ReceiptReport|null}} ItemResult
 */

/** @typedef {import('answers').Coverage & {agent: import('answers').Agent}} BoundAgent */

/**
 * A finding of a score, or another event that a rule cites. Only the first findings of a page get a lookup of their event.
 * @typedef {Partial<import('answers').Finding> & {event: string, decided_at?: string, type?: Lookup, title?: string|null,
 *   severity_id?: number, tenant?: string}} Finding
 */

/** @typedef {import('answers').Subject & {findings: Finding[], evidence: Finding[]}} Explained `evidence` has the first events that the rules cite. */

/** @typedef {{tone: import('./parts.js').Tone, text: string, href: string, isDoubt?: boolean}} Trouble A neutral one names a state that the client may not read. Another node may settle a doubt, which failover can't detect. */

// The answers below are reported by the node, without proof.

/** @typedef {{check: string, state: 'ok'|'warning'|'failed', concern: string, seen: string, remedy: string|null, command: string|null}} Check */
/**
 * @typedef {{events_per_s: number|null, finality_p50_ms: number|null, finality_p99_ms: number|null,
 *   waiting: number|null}} Load
 */
/**
 * @typedef {{node: string|null, time_ms: number, state: string, checks: Check[],
 *   current: Load & {oldest_waiting_ms: number|null}, newest_finding_ms: number|null,
 *   newest_ban_ms: number|null}} Health
 */
/** @typedef {{rows: (Load & {time_ms: number, height: number|null})[]}} History */
/**
 * An event of a search or a stream, or an item of a block. In a stream, a rejected event has no `event`.
 * @typedef {{id: string|null, kind?: string, height?: number, time: string, outcome: Outcome, event?: Event|null,
 *   producer_name?: Lookup}} ListedEvent
 */
/** @typedef {Record<'at'|'kind'|'from'|'principal'|'method'|'object'|'tenant'|'result'|'reason', string> & {height: number, count: number}} AuditLine */
/** @typedef {{lines: AuditLine[], unreadable: number, next: number|null}} AuditLines */
/** @typedef {{principal: string, tenants: string[], permissions: string[]}} Identity `*` stands for all tenants. */
/** @typedef {{id: string|null, event: string, data: any}} StreamMessage `data` is parsed JSON. */
/** @typedef {Record<string, string|string[]|number|boolean|null|undefined>} Query Empty values are left out. */

export {};
