// Runs calls in a new instance of the verifier, off the page's thread, and answers the last one.

import { Verifier } from './verifier.js';

/** @param {MessageEvent<{module: WebAssembly.Module, calls: import('./verifier.js').Call[]}>} message */
onmessage = ({ data: { module, calls } }) => {
  const verifier = new Verifier({ module, instance: new WebAssembly.Instance(module) });
  postMessage(calls.map((call) => verifier.call(...call)).at(-1));
};
