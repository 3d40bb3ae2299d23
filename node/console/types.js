// The types of all data that the pages get from `api.js`, `chain.js` and `verifier.js`.
//
// Hashes and ids are hexadecimal. Times are milliseconds since 1970. `_bp` means basis points (10,000 is 100 %).
// Unknown values are null. The verifier passes a number above 2^53 as a decimal string, so that it is never rounded.

/**
 * @typedef {object} Failure
 * @property {string} code A code of `docs/reference/codes.md`, or `console.unreachable`, `console.reply`, `console.verifier`.
 * @property {string} meaning
 * @property {string} remedy
 * @property {string} detail
 */

/**
 * The answer to a question about the chain. A verified value comes only from proven bytes. An unchecked value is
 * reported by the node: no genesis hash is pinned, or the node serves no verifier. A refused request throws an `ApiError`.
 * @template T
 * @typedef {{proof: 'verified', value: T, height: number, time_ms: number}
 *   | {proof: 'unchecked', value: T, height: number|null, time_ms: number|null, reason: UncheckedReason}
 *   | {proof: 'failed', failure: Failure}} Result
 */
/** @typedef {'no-genesis'|'no-verifier'} UncheckedReason */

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
 * @typedef {object} Decision
 * @property {number} height
 * @property {number} epoch
 * @property {number} view
 * @property {number} time_ms
 * @property {string} hash
 * @property {string} previous
 * @property {string} block
 * @property {number} items
 * @property {string} tx_root
 * @property {string} state_root
 */

/**
 * @typedef {object} Heartbeat
 * @property {number} time_ms The validator's clock.
 * @property {number} age_ms The age by the browser's clock.
 * @property {number} height The validator's newest certified height.
 */
/**
 * @typedef {{state: 'self'|'linked'|'missing', rtt_ms: number|null, error: string|null, build: string|null,
 *   supports: string|null}} Link Reported by the node.
 */
/**
 * @typedef {object} Validator
 * @property {number} index
 * @property {string} name
 * @property {string} ed25519
 * @property {boolean|null} present Null without the permission `node`. Without a verifier, the link decides.
 * @property {Heartbeat|null} heartbeat
 * @property {Failure|null} failure The reason why the heartbeat was refused.
 * @property {Link|null} link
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

/**
 * Only the verifier sets `applied` and `class`. An outcome of the class `author` concerns only one copy of the item.
 * @typedef {{code: string|null, number: number, meaning: string|null, remedy?: string|null, applied?: boolean,
 *   class?: 'final'|'author'}} Outcome
 */
/** @typedef {string|Failure|null} Lookup A text with its own proof. It is null if the node does not supply it. */
/**
 * An event. The optional fields exist only if the verifier decoded the event.
 * @typedef {object} ChainEvent
 * @property {string} id
 * @property {string} type
 * @property {string} tenant
 * @property {string} producer The key id.
 * @property {number} stream
 * @property {number|string} seq
 * @property {number} created_at_ms
 * @property {string} entity_kind
 * @property {string} entity_value
 * @property {number} severity_id
 * @property {number} confidence_bp
 * @property {string|null} correlation_id
 * @property {string} content_type
 * @property {string|null} [payload_text] The payload, if it is unencrypted UTF-8.
 * @property {string} [payload] The payload in base64, in a list of the node.
 * @property {number} [payload_bytes]
 * @property {boolean} [encrypted]
 * @property {string|null} [reader] The reader for which the payload is encrypted.
 * @property {string[]} [algorithms] The producer's signatures, such as `Ed25519` and `ML-DSA-65`.
 * @property {string} [title]
 * @property {Record<string, string>} [labels]
 * @property {{operator: string, from_version: number}|null} [migration] Set if an operator, and not the producer, signed the labels and the payload.
 * @property {string} [resource]
 * @property {string} [device_id]
 * @property {string} [user]
 * @property {string} [tenant_user]
 * @property {string} [device]
 * @property {string} [traceparent]
 * @property {number} [clearance]
 * @property {number} [layer]
 * @property {string|null} [tlp]
 * @property {Enforcement|null} [enforcement] The content of an acknowledgement.
 * @property {{kid: string, at_ms: number, note: string}[]} [custody]
 */
/**
 * An item in a list. Lists have no proof.
 * @typedef {{index: number, kind: string, id: string|null, outcome: Outcome, event: ChainEvent|null, height?: number}} Item
 */
/**
 * @typedef {object} Block
 * @property {Decision} decision
 * @property {{proposer: string, view: number, time_ms: number, batches: number}|null} header Null if it is pruned.
 * @property {Item[]} items Without proof, also in a verified block.
 */

/** @typedef {'passed'|'failed'|'not_reached'} StepState */
/** @typedef {{step: number, name: string, state: StepState, code: string|null}} Step A step of `docs/reference/wire.md`, 1 to 14. */
/** @typedef {'outcome'|'block'|'decision'|'certificate'|'validators'|'genesis'} StageName */
/** @typedef {{stage: StageName, state: StepState, code: string|null}} Stage A group of steps. */
/**
 * The facts that a valid receipt proves.
 * @typedef {object} ReceiptFacts
 * @property {number|null} retired_epoch Not null if the proof rests on the retired keys of that epoch.
 * @property {string} kind
 * @property {string} item The item's id.
 * @property {number} item_offset The offset of a byte in the middle of the item, in the receipt.
 * @property {Outcome} outcome
 * @property {ChainEvent|null} event For a redrive, the retried event.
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

/**
 * An outbound record. The proof shows that the item's block emitted the record. Only a record that names an event id
 * is also proven to belong to the item.
 * @typedef {object} OutboundRecord
 * @property {string} topic
 * @property {number} partition
 * @property {number} seq
 * @property {{kind: string, value: string, scope: string, score_bp: number, corroboration: number}|null} score
 * @property {(Rule & {lifted: boolean})|null} rule
 * @property {string|null} message The message of a dead letter, which names the denying policy.
 */
/**
 * @typedef {object} ItemDetails
 * @property {string} id
 * @property {string} kind
 * @property {Outcome} outcome
 * @property {ChainEvent|null} event
 * @property {number} height
 * @property {number} index
 * @property {number|null} time_ms
 * @property {number|null} view
 * @property {string|null} author The validator that packed the item.
 * @property {string|null} proposer The validator that proposed the block.
 * @property {Lookup} producer_name The registered name of the producer.
 * @property {OutboundRecord[]} records
 */
/**
 * `receipt` is also present if the proof failed. `report` is null without a verifier. If the result is unchecked, the
 * report refers to the node's own genesis and proves nothing.
 * @typedef {Result<ItemDetails> & {receipt: Uint8Array<ArrayBuffer>|null, report: ReceiptReport|null}} ItemResult
 */

/**
 * @typedef {object} Rule
 * @property {string} kind
 * @property {string} value
 * @property {'deny'|'allow'|'quarantine'|'suspend'} action
 * @property {string} scope A tenant, a path in a tenant, or `*` for all tenants.
 * @property {number} priority
 * @property {number} made_at_ms
 * @property {number} expires_at_ms
 * @property {string} reason
 * @property {string[]} rests_on Event ids.
 * @property {'score'|'policy'|'requested'} origin
 * @property {string|null} by The key id of the operator.
 * @property {Lookup} by_name
 * @property {string[]} [suspended_for] The first scopes in which a kill switch suspends the rule.
 */
/**
 * The standing kill switches. `suspends` counts the rules of a list or a subject, and is null without a verifier.
 * @typedef {{count: number, first: {rule: Rule, suspends: number|null}[]}} Switches
 */
/**
 * The tenants whose rules or agents a list includes completely, beside the rules of `*`. `all` is true if no other tenant exists.
 * @typedef {{tenants: string[], all: boolean}} Extent
 */
/** @typedef {{count: number, rules: Rule[], switches: Switches, extent: Extent|null}} RuleList `rules` has the newest 1,000, newest first. */

/** @typedef {{output: string, kind: string, value: string, reason: string}} OutputFailure Without a subject, the whole output failed. */
/**
 * The statement that an agent has signed.
 * @typedef {object} Enforcement
 * @property {number} height
 * @property {string[]} outputs
 * @property {number} failed The number of failures, of which `failures` has the first 16.
 * @property {OutputFailure[]} failures
 * @property {number} paused_until_ms The end of the host's pause, or 0.
 */
/**
 * @typedef {object} Agent
 * @property {string} path
 * @property {'healthy'|'stale'|'unreachable'} reachability
 * @property {number} enrolled_ms
 * @property {{name: string, value: string}[]} attributes
 * @property {(Enforcement & {id: string, at_ms: number})|null} last The newest acknowledgement, with the time of its block.
 */
/** @typedef {{agents: Agent[], extent: Extent}} Fleet */
/**
 * @typedef {object} BoundAgent
 * @property {Agent} agent
 * @property {'enforcing'|'pending'|'failed'|'uncertain'|'no output'|'paused'|'silent'|'allowed'|'suspended'} state
 * @property {number|null} at_ms The start of the enforcement or the silence, or the end of the pause.
 * @property {OutputFailure|null} failure
 * @property {Rule} rule The rule that decides for the agent.
 */
/** @typedef {{kind: string, value: string, bound: BoundAgent[], unbound: number, switches: Switches, extent: Extent}} Coverage */

/**
 * A finding of a score, or another event that a rule cites. The optional fields come from lookups, which only the first
 * findings of a list get.
 * @typedef {object} Finding
 * @property {string} event
 * @property {number|null} at_ms Null if the event is not in the score.
 * @property {number|null} [decided_ms]
 * @property {string|null} producer The key id.
 * @property {Lookup} [producer_name]
 * @property {string|null} tenant
 * @property {Lookup} [type]
 * @property {string|null} [title]
 * @property {number|null} [severity_id]
 * @property {number|null} current_bp
 * @property {'none'|'confirmed'|'refuted'|'false_positive'} verdict
 * @property {boolean|null} counted False if the finding is refuted or has decayed, or its producer has a stronger one.
 */
/**
 * @typedef {object} Subject
 * @property {string} kind The canonical kind.
 * @property {string} value The canonical value.
 * @property {string} tenant The tenant of the score, or `*` for the joint score.
 * @property {string[]} tenants The tenants that have a score, if there are several and none was requested.
 * @property {boolean} shared True if the chain joins the findings of all tenants.
 * @property {number} now_ms The time of the block, to which the score and the weights refer.
 * @property {number|null} score_bp
 * @property {number} deny_bp
 * @property {number} lift_bp
 * @property {number} half_life_ms
 * @property {{time_ms: number, score_bp: number}[]} curve From 12 h before `now_ms` to 12 h after. Empty without a verifier.
 * @property {number|null} below_deny_ms The time at which the score falls below `deny_bp`; null if it is below.
 * @property {number|null} below_lift_ms
 * @property {{points: number, needed: number, producers: number, tenants: number, alone: boolean}|null} corroboration
 * @property {Finding[]} findings The counted findings first, and then newest first.
 * @property {Finding[]} [evidence] The first events that the rules cite.
 * @property {boolean} folded True if older findings were evicted from the row.
 * @property {Rule[]} rules The rules that match, most specific subject first.
 * @property {Switches} switches
 * @property {Extent|null} extent Null without a verifier.
 * @property {Rule|null} effective The winning rule for the requested tenant or for all tenants, or else the strongest
 *   rule for a part of them. Without a verifier, null means unknown if there are rules.
 * @property {{scope: string, action: Rule['action']|null}[]} exceptions The scopes with another result than the scope
 *   around them. Without an action, a kill switch leaves no rule.
 * @property {string[]} agreeing The scopes for which a rule of their own wins with the action of `effective`.
 */

// The answers below are reported by the node, without proof.

/**
 * @typedef {{version: string, chain: string, state: string, reason: string, epoch: number, view: number,
 *   applied: number, certified: number, waiting: number, links: number, oldest_state: number, oldest_items: number}} Status
 */
/** @typedef {{check: string, state: 'ok'|'warning'|'failed', seen: string, remedy: string|null, command: string|null}} Check */
/**
 * @typedef {{events_per_s: number|null, finality_p50_ms: number|null, finality_p99_ms: number|null,
 *   waiting: number|null, kafka_lag: number|null}} Load
 */
/**
 * @typedef {{node: string|null, time_ms: number, state: string, checks: Check[],
 *   current: Load & {oldest_waiting_ms: number|null}}} Health
 */
/** @typedef {{rows: (Load & {time_ms: number, height: number|null})[]}} History */
/** @typedef {{topic: string, partition: number, offset: number|null, lag: number|null}} Partition */
/**
 * @typedef {{enabled: boolean, bridge: 'up'|'down'|null, leads: boolean, inbound: Partition[], outbound: Partition[],
 *   dead_letters: {code: string, meaning: string, count: number, command: string|null}[], dead_letters_complete: boolean}} Kafka
 */
/**
 * An event of a search or a stream, or an item of a block. In a stream, a rejected event has no `event`.
 * @typedef {{id: string|null, kind?: string, height?: number, time_ms: number, outcome: Outcome, event?: ChainEvent|null,
 *   producer_name?: Lookup}} ListedEvent
 */
/** @typedef {{as_of: {height: number, time_ms: number}, complete_since_ms: number|null}} Searched */
/** @typedef {Searched & {events: ListedEvent[], next: string|null}} Search */
/** @typedef {Searched & {events: number, groups: {key: string, events: number, newest: ListedEvent|null}[]}} Top */
/**
 * @typedef {Pick<Rule, 'kind'|'value'|'scope'|'action'|'origin'|'reason'|'expires_at_ms'> & {time_ms: number,
 *   change: 'made'|'renewed'|'proposed'|'approved'|'withdrawn'|'lifted'|'expired', by: string|null, event: string|null,
 *   held: string|null}} RuleChange `held` is null unless the change concerns a proposal.
 */
/** @typedef {Searched & {changes: RuleChange[], next: string|null}} RuleHistory */
/**
 * @typedef {{id: string, name: string, tenant: string, privileged: boolean, confirmed: number, refuted: number, false_positives: number,
 *   conduct_bp: number, quarantined: boolean, quota: {percent: number, limit: number, unit: string, period_ms: number}|null}} Producer
 */
/** @typedef {{producers: Producer[], next: string|null, verdicts_complete: boolean}} Producers */
/**
 * @typedef {{policy: string, revision: number, mode: string, since_ms: number|null, reason: string, blocks: number, never_block: number,
 *   quotas: number, rules: {name: string, action: string, count: number|null, within_ms: number|null, matches: number}[]}} Policy
 */
/** @typedef {{id: string, rule: Rule, cause: {policy: string, rule: string}|null, held: string, expires_at_ms: number}} Proposal */
/** @typedef {{policies: Policy[], proposals: Proposal[], proposals_complete: boolean}} Policies */
/** @typedef {Record<'at'|'kind'|'from'|'principal'|'method'|'object'|'tenant'|'result'|'reason', string> & {height: number, count: number}} AuditLine */
/** @typedef {{lines: AuditLine[], unreadable: number, next: number|null}} AuditLines */
/** @typedef {{principal: string, tenants: string[], permissions: string[]}} Identity `*` stands for all tenants. */
/** @typedef {{id: string|null, event: string, data: any}} StreamMessage `data` is parsed JSON. */
/** @typedef {Record<string, string|number|boolean|null|undefined>} Query Empty values are left out. */

export {};
