// Calls the WebAssembly verifier, which is the crate `node/console/verifier`. `verify.html` embeds this file, so it imports nothing.

/** @typedef {import('./types.js').Failure} Failure */
/** @typedef {import('./types.js').ReceiptReport} ReceiptReport */
/** @typedef {{ok: true, value: any} | {ok: false, failure: Failure, needs_epoch?: boolean}} VerifierAnswer */
/** @typedef {[operation: string, request: object, bytes?: Uint8Array]} Call */
/**
 * @typedef {{memory: WebAssembly.Memory, reserve(length: number): number, call(jsonLength: number): number,
 *   answer_length(): number}} VerifierExports
 */

/** The limit of a receipt in `docs/spec/wire.md`. */
export const RECEIPT_BYTES_MAX = 64 * 1024 * 1024;

export class Verifier {
  #exports;
  /** @type {Failure|null} */
  #trap = null;

  /** The calls that bring another instance to the same chain and epoch. @type {Call[]} */
  setup = [];

  /** @param {WebAssembly.WebAssemblyInstantiatedSource} source */
  constructor({ module, instance }) {
    this.module = module;
    this.#exports = /** @type {VerifierExports} */ (/** @type {unknown} */ (instance.exports));
  }

  /**
   * Runs one operation of `node/console/verifier/src/lib.rs`.
   * @param {string} operation
   * @param {object} request
   * @param {Uint8Array} [bytes]
   * @returns {VerifierAnswer}
   */
  call(operation, request, bytes = new Uint8Array()) {
    if (this.#trap) return { ok: false, failure: this.#trap };
    const json = new TextEncoder().encode(JSON.stringify({ ...request, operation }));
    const { memory, reserve, call, answer_length } = this.#exports;
    try {
      // Each call may grow the memory, which detaches the previous buffer. Addresses arrive as signed numbers.
      const start = reserve(json.length + bytes.length) >>> 0;
      new Uint8Array(memory.buffer).set(json, start);
      new Uint8Array(memory.buffer).set(bytes, start + json.length);
      const answer = call(json.length) >>> 0;
      return JSON.parse(new TextDecoder().decode(new Uint8Array(memory.buffer, answer, answer_length())));
    } catch (error) {
      // A trap leaves the module's memory in an unknown state, so the instance never runs again.
      const meaning = 'The verifier stopped with an internal error.';
      this.#trap = { code: 'console.verifier', meaning, remedy: 'Reload the page.', detail: String(error) };
      return { ok: false, failure: this.#trap };
    }
  }

  /**
   * Verifies a receipt against a genesis hash.
   * @param {Uint8Array} bytes
   * @param {string} genesis
   * @param {{memory?: string|Uint8Array|null, producer?: string|Uint8Array|null}} [options] The epoch memory and the
   *   producer's key list, as bytes or in hexadecimal.
   * @returns {ReceiptReport}
   */
  receipt(bytes, genesis, { memory, producer } = {}) {
    const request = { genesis, memory: optionalHex(memory), producer: optionalHex(producer) };
    // One byte above the limit suffices for the refusal.
    const answer = this.call('receipt', request, bytes.subarray(0, RECEIPT_BYTES_MAX + 1));
    if (answer.ok) return { ...answer.value, size: bytes.length };
    return {
      ok: false,
      code: answer.failure.code,
      failure: answer.failure,
      size: bytes.length,
      steps: [],
      stages: [],
    };
  }
}

/** @param {string|Uint8Array|null|undefined} value */
function optionalHex(value) {
  if (value == null || typeof value === 'string') return value;
  return Array.from(value, (byte) => byte.toString(16).padStart(2, '0')).join('');
}

/**
 * @param {BufferSource} bytes The content of `verifier.wasm`.
 * @returns {Promise<Verifier>}
 */
export async function loadVerifier(bytes) {
  return new Verifier(await WebAssembly.instantiate(bytes));
}

/**
 * Decodes base64, and throws if the text is invalid.
 * @param {string} text
 */
export function bytesFromBase64(text) {
  const binary = atob(text);
  const bytes = new Uint8Array(binary.length);
  for (let index = 0; index < binary.length; index++) bytes[index] = binary.charCodeAt(index);
  return bytes;
}
