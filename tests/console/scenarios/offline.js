// verify.html as a local file, in a browser without a network.

import assert from 'node:assert/strict';
import { createHash } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { pathToFileURL } from 'node:url';
import { openTab } from '../support/browser.js';
import { expectAccessible } from '../support/accessibility.js';
import { run, scratch } from '../support/processes.js';
import { ATTACKER, shared } from '../support/shared.js';
import { receiptCase, receiptCases } from '../support/vectors.js';
import { lazy } from '../support/wait.js';

const FILE = join(scratch, 'verify.html');
const written = lazy(() => run(scratch, 'proof', 'save', '--page', '--out', FILE));

async function openFile(suffix = '') {
  await written();
  const tab = await openTab(pathToFileURL(FILE).href, { offline: true });
  await tab.load(suffix);
  return tab;
}

const hashField = (tab) => tab.page.getByRole('textbox', { name: 'Genesis hash' });

function drop(tab, bytes) {
  return tab.page
    .locator('input[type=file]')
    .setInputFiles({ name: 'event.cmr', mimeType: 'application/octet-stream', buffer: bytes });
}

/** Opens the file, and checks `bytes` against `genesis`. */
async function check(genesis, bytes) {
  const tab = await openFile();
  await hashField(tab).fill(genesis);
  await drop(tab, bytes);
  return tab;
}

/** Drops files on the window, as a user does. */
async function dropOnWindow(tab, ...files) {
  const dataTransfer = await tab.page.evaluateHandle(
    (contents) => {
      const transfer = new DataTransfer();
      contents.forEach((bytes, index) =>
        transfer.items.add(new File([Uint8Array.from(bytes)], `${index}.cmr`)),
      );
      return transfer;
    },
    files.map((bytes) => [...bytes]),
  );
  await tab.main.dispatchEvent('drop', { dataTransfer });
}

async function expectRefusal(tab, ...texts) {
  await tab.proofs('failed').first().waitFor();
  await tab.shows(await tab.proofs('failed').first().getAttribute('data-code'), ...texts);
  assert.equal(await tab.proofs('verified').count(), 0);
  assert.ok(!(await tab.text()).includes(ATTACKER));
}

export const tests = {
  async 'the written file has the printed SHA-256, and nodes serve the same bytes'(t) {
    const { cluster } = await shared();
    const printed = await written();
    const bytes = readFileSync(FILE);
    const hash = createHash('sha256').update(bytes).digest('hex');
    t.diagnostic(`verify.html: ${bytes.length} bytes, SHA-256 ${hash}`);
    assert.ok(printed.includes(hash), printed);
    assert.ok(bytes.equals(Buffer.from(await (await fetch(`${cluster.origin}/verify.html`)).arrayBuffer())));
  },

  async 'a receipt verifies without a network'() {
    const { cluster, event } = await shared();
    const tab = await check(cluster.genesis, readFileSync(event.receipt));
    await tab.proofs('verified').first().waitFor();
    await tab.shows(ATTACKER, 'event.applied');
    await expectAccessible(tab, 'verify');
  },

  async 'the steps say what holds, what fails, and what was not checked'() {
    const { chain, bytes } = receiptCase('Ed25519: applied');
    const tab = await check(chain, bytes);
    await tab.page.getByText('All 12 verification steps').click();
    await tab.shows(/^10\. .*:\W*holds$/m, /^11\. .*:\W*not checked$/m, 'not in the certificate');
    await hashField(tab).fill('ab'.repeat(32));
    await tab.concludes('The file is unproven.');
    await tab.page.getByText('All 12 verification steps').click();
    await tab.shows(
      /^2\. .*:\W*passed$/m,
      /^3\. .*:\W*fails \(genesis\.other\)$/m,
      /^4\. .*:\W*not reached$/m,
    );
    assert.equal(await tab.main.locator('.ok').count(), 0);
  },

  async 'a receipt on retired keys is unverified, even if only a later file of the drop shows that'() {
    const forged = receiptCase(
      'three epochs: another past made with stolen keys, epoch changes hidden, nothing remembered',
    );
    const tab = await check(forged.chain, forged.bytes);
    await tab.concludes('The receipt is verified.');
    await dropOnWindow(tab, forged.bytes, receiptCase('three epochs: of the newest').bytes);
    await tab.concludes('1 of 2 files is unverified.');
    await tab.shows('Unverified: the proof rests on retired keys');
    assert.equal(await tab.proofs('verified').count(), 1);
    assert.equal(await tab.proofs('unchecked').locator('.ok').count(), 0);
  },

  async 'the rejection of one copy does not read as final'() {
    const { chain, bytes } = receiptCase('an outcome of class author');
    await (
      await check(chain, bytes)
    ).shows('authn.deny.revoked', 'Another copy may have been applied later.');
  },

  async 'a receipt without its payload verifies and says so'() {
    const { chain, bytes } = receiptCase(
      receiptCases().find((one) => one.payload_left_out && one.expect === 'verified').name,
    );
    const tab = await check(chain, bytes);
    await tab.concludes('The receipt is verified.');
    await tab.shows('leaves out the payload');
  },

  async 'the served page verifies a receipt, too'() {
    const { cluster, event } = await shared();
    const tab = await openTab(cluster.origin);
    await tab.load('verify.html');
    await hashField(tab).fill(cluster.genesis);
    await drop(tab, readFileSync(event.receipt));
    await tab.proofs('verified').first().waitFor();
  },

  async 'a receipt with one flipped bit fails with a code'() {
    const { cluster, event } = await shared();
    const bytes = readFileSync(event.receipt);
    bytes[bytes.length - 1] ^= 1;
    const tab = await check(cluster.genesis, bytes);
    await expectRefusal(tab);
    await expectAccessible(tab, 'verify, failed');
  },

  async 'a receipt of an unknown format is unproven, like a forged one'() {
    const { chain, bytes } = receiptCase('Ed25519: applied');
    const newer = Buffer.from(bytes);
    newer[1] += 1;
    const tab = await check(chain, newer);
    await tab.concludes('The file is unproven.');
    await expectRefusal(tab, 'Unproven', 'wire.version');
  },

  async 'a receipt of another chain fails with genesis.other'() {
    const { event } = await shared();
    await expectRefusal(await check('ab'.repeat(32), readFileSync(event.receipt)), 'genesis.other');
  },

  async 'a file that is not a receipt gets code, meaning and remedy'() {
    const { cluster } = await shared();
    const tab = await check(cluster.genesis, Buffer.from('Dear auditor, all is well.\n'));
    await expectRefusal(tab, 'wire.malformed', 'not the canonical encoding', 'the file was modified');
  },

  async 'the page takes no genesis hash from its URL'() {
    const { cluster, event } = await shared();
    const tab = await openFile(`?genesis=${cluster.genesis}#genesis=${cluster.genesis}`);
    const before = await tab.text();
    await drop(tab, readFileSync(event.receipt));
    await tab.shows({ test: (text) => text !== before });
    assert.equal(await hashField(tab).inputValue(), '');
    assert.equal(await tab.proofs('verified').count(), 0);
    await hashField(tab).fill(cluster.genesis);
    await tab.proofs('verified').first().waitFor();
  },
};
