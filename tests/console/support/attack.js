// A page behind a proxy that falsifies the answers of a node.

import assert from 'node:assert/strict';
import { contains, openConsole } from './browser.js';
import { startProxy } from './proxy.js';
import { routes, shared } from './shared.js';

/** The flipped bit is at these fractions of each field. */
export const POSITIONS = process.env.FULL !== '1' ? [0.5] : [0, 0.25, 0.5, 0.75, 1];
/** The id of a block covers its header, but not the signatures of the parent's QC. Pages show only the header. */
const HEADER_BYTES_MIN = 170;

export const ofDecision = (prefix) => [`${prefix}.decision`, `${prefix}.certificate`];
export const OF_ROW = ['proof.rows.0', ...ofDecision('proof.decision')];

export function flipped(bytes, position, length = bytes.length) {
  const copy = Buffer.from(bytes);
  copy[Math.round(position * (length - 1))] ^= 1;
  return copy;
}

/** Flips one bit of a base64 field, which `field` names by its path, or of the whole `body`. */
export function flip(answer, field, position) {
  if (field === 'body') return Object.assign(answer, { body: flipped(answer.body, position) });
  const names = field.split('.');
  const last = names.pop();
  const parent = names.reduce((object, name) => object[name], answer.json);
  const length = last === 'block' ? HEADER_BYTES_MIN : undefined;
  parent[last] = flipped(Buffer.from(parent[last], 'base64'), position, length).toString('base64');
}

/** A forged value must not show in a folded part either. */
async function visitUnfolded(tab, route) {
  await tab.visit(route);
  if ((await tab.page.locator('details.proof').count()) > 0) await tab.unfoldProof();
}

/** A page behind a proxy that is honest until a test tells it otherwise. */
export class Attack {
  static async open(cluster, route, value) {
    const proxy = await startProxy(cluster.origin);
    const tab = await openConsole(proxy.origin, cluster.genesis);
    await visitUnfolded(tab, route);
    await tab.shows(value);
    await tab.proofs('verified').first().waitFor();
    assert.equal(await tab.proofs('failed').count(), 0);
    return Object.assign(new Attack(), { proxy, tab, route, value });
  }

  /** Loads the page again, while `change` edits each answer below the path `prefix`. */
  async rewrite(prefix, change) {
    let changed = false;
    this.proxy.rewrite = (answer) => {
      // The page fetches a list by itself only if the proof lacks it.
      if (prefix.startsWith('/v1/subtrees/')) answer.json?.proof?.lists?.splice(0);
      if (!answer.path.startsWith(prefix)) return;
      change(answer);
      changed = true;
    };
    await visitUnfolded(this.tab, this.route);
    assert.ok(changed, `the proxy changed no answer to ${prefix}`);
  }

  /** Loads the page again, while the node answers another question than the page asks. */
  async redirect(from, to) {
    this.proxy.redirect = (path) => path.replace(from, to);
    this.proxy.requests.length = 0;
    await visitUnfolded(this.tab, this.route);
    assert.ok(
      this.proxy.requests.some(({ path }) => path !== this.proxy.redirect(path)),
      `the page did not ask for ${from}`,
    );
  }

  async expectAbsent(label, ...values) {
    const text = await this.tab.text();
    for (const value of values)
      assert.ok(!contains(text, value), `${label}: the page shows ${value}:\n${text}`);
  }

  /** Asserts that a code stands in for the value. */
  async expectCode(label, ...others) {
    await this.expectAbsent(label, this.value, ...others);
    assert.notEqual(
      await this.tab.proofs('failed').count(),
      0,
      `${label}: no proof has failed:\n${await this.tab.text()}`,
    );
    const code = await this.tab.proofs('failed').first().getAttribute('data-code');
    await this.tab.shows(code);
    return code;
  }
}

export async function attack(page, value) {
  const { cluster, event } = await shared();
  return Attack.open(cluster, routes(event)[page], value);
}

export function flipTest([page, value, prefix, fields]) {
  async function body(t) {
    const target = await attack(page, value);
    const codes = [];
    for (const field of fields) {
      for (const position of POSITIONS) {
        await target.rewrite(prefix, (answer) => flip(answer, field, position));
        codes.push(await target.expectCode(`${field} at ${position}`));
      }
    }
    t.diagnostic(`${codes.length} flipped bits refused: ${[...new Set(codes)].join(', ')}`);
  }
  return [`${page} shows a code after a flipped bit in ${prefix}`, body];
}

/** Returns a test in which the proxy changes only readable JSON. The page must go on showing the proven value. */
export function besideTest(page, value, prefix, change, ...falsehoods) {
  return async () => {
    const target = await attack(page, value);
    await target.rewrite(prefix, ({ json }) => change(json));
    await target.tab.shows(value);
    await target.expectAbsent('JSON beside the proof', ...falsehoods);
  };
}
