// The sizes of the shipped files, and the verdicts of the wasm module in Chromium.

import assert from 'node:assert/strict';
import { readdirSync } from 'node:fs';
import { gzipSync } from 'node:zlib';
import { openConsole } from '../support/browser.js';
import { shared } from '../support/shared.js';
import { receiptCases } from '../support/vectors.js';

const MODULE_BYTES_MAX = 1_500_000;
const PAGES_BYTES_MAX = 200_000;
const ROOT = new URL('../../../', import.meta.url);

async function served(cluster, path) {
  const response = await fetch(cluster.origin + path);
  assert.equal(response.status, 200, path);
  return Buffer.from(await response.arrayBuffer());
}

/** Returns all fields of a case that describe its result. Only the id of an event is specified. */
function expectation({ name, bytes, chain, memory, producer, ...expected }) {
  return expected.kind === 'event' ? expected : { ...expected, item: null };
}

/** Renders a report with the field names of the vectors. */
function verdict(report) {
  if (!report.ok) return { expect: report.code };
  const names = [
    'certified_epoch',
    'certified_height',
    'epoch',
    'height',
    'index',
    'item',
    'kind',
    'memory_after',
    'payload_left_out',
    'producer_check',
    'time_us',
  ];
  const expect = report.retired_epoch === null ? 'verified' : 'rests on retired keys';
  return {
    ...Object.fromEntries(names.map((name) => [name, report[name]])),
    outcome: report.outcome.code,
    expect,
  };
}

/** Runs in the page. */
async function verifyInPage({ bytes, chain, memory, producer }) {
  const { loadVerifier } = await import('/console/verifier.js');
  globalThis.verifier ??= await loadVerifier(
    new Uint8Array(await (await fetch('/console/verifier.wasm')).arrayBuffer()),
  );
  const receipt = Uint8Array.from(bytes.match(/../g) ?? [], (pair) => parseInt(pair, 16));
  const begin = performance.now();
  const report = globalThis.verifier.receipt(receipt, chain, { memory, producer });
  return { report, ms: performance.now() - begin };
}

export const tests = {
  async 'the module has at most 1.5 MB and no imports'(t) {
    const bytes = await served((await shared()).cluster, '/console/verifier.wasm');
    const module = await WebAssembly.compile(bytes);
    t.diagnostic(`module: ${bytes.length} bytes`);
    assert.deepEqual(WebAssembly.Module.imports(module), []);
    assert.ok(bytes.length <= MODULE_BYTES_MAX);
  },

  async 'the pages have at most 200 KB, compressed and without the module'(t) {
    const { cluster } = await shared();
    const names = readdirSync(new URL('node/console/web', ROOT)).filter((name) => /\.(js|css)$/.test(name));
    const files = await Promise.all(
      ['/', ...names.map((name) => `/console/${name}`)].map((path) => served(cluster, path)),
    );
    const total = files.reduce((sum, file) => sum + gzipSync(file).length, 0);
    t.diagnostic(`pages: ${files.length} files, ${total} bytes compressed`);
    assert.ok(total <= PAGES_BYTES_MAX);
  },

  async 'every receipt vector ends in Chromium as in Rust'(t) {
    const { cluster } = await shared();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visit('/cluster');
    const times = [];
    const cases = receiptCases();
    for (const one of cases) {
      const { report, ms } = await tab.page.evaluate(verifyInPage, one);
      assert.deepEqual(expectation(verdict(report)), expectation(one), one.name);
      assert.equal(
        report.steps.some((step) => step.state === 'failed'),
        !report.ok,
        one.name,
      );
      if (report.ok) times.push(ms);
    }
    const median = times.sort((a, b) => a - b)[times.length >> 1];
    t.diagnostic(
      `receipts: ${cases.length} cases, ${times.length} accepted, median ${median.toFixed(1)} ms for each`,
    );
  },
};
