// Missing and wrong genesis hashes, missing rights, and nodes that refuse or do not answer.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { expectAccessible } from '../support/accessibility.js';
import { openConsole, openTab } from '../support/browser.js';
import { startProxy } from '../support/proxy.js';
import { ATTACKER, REASON, routes, shared } from '../support/shared.js';
import { eventually, lazy } from '../support/wait.js';

const OTHER_GENESIS = 'ab'.repeat(32);
/** A node asks for a token if a request came through a proxy. */
const FORWARDED = { via: '1.1 proxy' };

const hashField = (tab) => tab.page.getByRole('textbox', { name: 'Genesis hash' });

async function enter(field, text) {
  await field.fill(text);
  await field.press('Enter');
}

/** An API key with the permissions `chain`, `events` and `rules`. */
const readerToken = lazy(async () => {
  const { cluster } = await shared();
  const keys = ['--key', 'administrators/admin-1.key', '--key', 'administrators/admin-2.key'];
  await cluster.ask('auth', 'register', 'viewer', '--role', 'viewer', '--tenant', '*', ...keys);
  return readFileSync(join(cluster.directory, 'viewer/client.token'), 'utf8').trim();
});

/** Returns the problem document that a node sends for `code`, with the texts of docs/reference/codes.md. */
function problem(code, status) {
  const table = readFileSync(new URL('../../../docs/reference/codes.md', import.meta.url), 'utf8');
  const [, , , , title, remedy] = table
    .split('\n')
    .find((line) => line.includes(`| \`${code}\` |`))
    .split('|')
    .map((cell) => cell.trim());
  return { code, status, title, remedy, detail: `a detail of ${code}` };
}

async function throughProxy(headers) {
  const { cluster, event } = await shared();
  const proxy = await startProxy(cluster.origin, headers);
  return { cluster, event, proxy, tab: await openConsole(proxy.origin, cluster.genesis) };
}

export const tests = {
  async 'without a pinned hash the console asks for one and marks nothing as proven'() {
    const { cluster, event } = await shared();
    const tab = await openTab(cluster.origin);
    for (const route of Object.values(routes(event))) {
      await tab.visit(route);
      await hashField(tab).waitFor();
      assert.equal(await tab.proofs('verified').count(), 0, route);
    }
    await tab.visit(`/event/${event.id}`);
    await tab.proofs('unchecked').first().waitFor();
    assert.equal(await tab.pinned(), null);
    await expectAccessible(tab, 'event without a pinned hash');
    await enter(hashField(tab), cluster.genesis);
    await tab.main.locator('[data-proof=verified]').first().waitFor();
    assert.equal(await tab.pinned(), cluster.genesis);
  },

  async 'every page says that the node has another genesis'() {
    const { cluster, event } = await shared();
    const tab = await openConsole(cluster.origin, OTHER_GENESIS);
    for (const route of Object.values(routes(event))) {
      await tab.visit(route);
      await tab.concludes('This node belongs to a different chain.');
      await tab.shows('genesis.other', OTHER_GENESIS, cluster.genesis);
      assert.equal(await tab.main.locator('.card:visible, .notice').count(), 1, route);
      assert.equal(await tab.proofs('verified').count(), 0, route);
      assert.doesNotMatch(
        await tab.text(),
        new RegExp(`The cluster is healthy|is blocked|${REASON}|412 failed`),
        route,
      );
    }
    await expectAccessible(tab, 'another genesis');
  },

  async 'a URL never replaces a pinned hash, but the user can'() {
    const { cluster } = await shared();
    const tab = await openTab(cluster.origin);
    await tab.load(`#genesis=${OTHER_GENESIS}`);
    assert.ok(!tab.page.url().includes(OTHER_GENESIS));
    // A link may load a new document, or only change the fragment of the open one.
    await tab.load(`#genesis=${cluster.genesis}`);
    await tab.shows(/link/i, 'genesis.other');
    await tab.page.goto(`${tab.base}#genesis=${cluster.genesis}`);
    await eventually(() => assert.ok(!tab.page.url().includes(cluster.genesis)));
    assert.equal(await tab.pinned(), OTHER_GENESIS);
    await enter(hashField(tab), cluster.genesis);
    await tab.shows('rules are active');
    assert.equal(await tab.pinned(), cluster.genesis);
  },

  async 'a link says once that it has pinned a hash, and replaces one only after a click'() {
    const { cluster } = await shared();
    const tab = await openTab(cluster.origin);
    await tab.load(`#genesis=${cluster.genesis}`);
    await tab.shows(
      'This link has pinned the genesis hash',
      cluster.genesis,
      'Compare it with your own records.',
    );
    await tab.page.getByRole('link', { name: 'Rules', exact: true }).click();
    await tab.settled('rules');
    assert.ok(!(await tab.text()).includes('This link has pinned'));
    const other = await openConsole(cluster.origin, OTHER_GENESIS);
    await other.load(`#genesis=${cluster.genesis}`);
    assert.equal(await other.pinned(), OTHER_GENESIS);
    await other.button("Use the link's hash").click();
    await other.shows('rules are active');
    assert.equal(await other.pinned(), cluster.genesis);
  },

  async 'the page Now keeps its last values, with their time, while the node does not answer'() {
    const { proxy, tab } = await throughProxy();
    const stale = tab.page.locator('main[data-stale]');
    await tab.visit('/');
    await tab.shows('rules are active');
    assert.equal(await stale.count(), 0);
    const colour = (selector) =>
      tab.page
        .locator(selector)
        .first()
        .evaluate((element) => getComputedStyle(element).color);
    assert.notEqual(await colour('.ranking .failed'), await colour('#page .note'));
    proxy.isDown = true;
    await stale.waitFor();
    await tab.shows('rules are active');
    const notice = await tab.page.locator('#notices').innerText();
    assert.match(notice, /The node does not answer\.\s+The grey values are from [\d: -]{19} UTC\./);
    assert.ok((await tab.heading()).startsWith(`At ${notice.match(/from ([\d: -]+UTC)\./)[1]}: `));
    assert.equal(await colour('.ranking .failed'), await colour('#page .note'));
    assert.equal(await tab.page.locator('#page .ok .mark:visible').count(), 0);
    await expectAccessible(tab, 'stale page');
    proxy.isDown = false;
    await stale.waitFor({ state: 'detached' });
    assert.doesNotMatch(await tab.heading(), /^At /);
  },

  async 'an unknown number is "unknown", never 0'() {
    const { proxy, tab } = await throughProxy();
    async function healthWith(value) {
      proxy.rewrite = ({ path, json }) => {
        if (path === '/v1/health') for (const name of Object.keys(json.current)) json.current[name] = value;
      };
      await tab.visit('/cluster');
      const text = await tab.text();
      return { known: text.split('731').length - 1, unknown: text.split('unknown').length - 1 };
    }
    const [measured, unmeasured] = [await healthWith(731), await healthWith(null)];
    assert.ok(measured.known >= 4, 'finality p50 and p99, events/s and waiting items');
    assert.ok(unmeasured.unknown - measured.unknown >= 4);
  },

  async '401 opens a form, and the token goes only into the Authorization header'() {
    const token = await readerToken();
    const { proxy, tab } = await throughProxy(FORWARDED);
    await tab.visit('/rules');
    const field = tab.page.getByLabel('Token');
    await field.waitFor();
    assert.ok(!(await tab.text()).includes(ATTACKER));
    await expectAccessible(tab, 'form for a token');
    await enter(field, token);
    await tab.shows(ATTACKER, REASON);
    assert.ok(proxy.requests.some(({ headers }) => headers.authorization === `Bearer ${token}`));
    assert.deepEqual(
      proxy.requests.filter(
        ({ method, path, headers }) => method !== 'GET' || path.includes(token) || headers.cookie,
      ),
      [],
    );
    assert.ok(!(await tab.page.evaluate(() => JSON.stringify(localStorage))).includes(token));
  },

  async 'a foreign page can link to the console, but its requests are refused'() {
    const { proxy, tab } = await throughProxy();
    const foreign = await tab.page.context().browser().newPage();
    const statuses = new Map();
    proxy.rewrite = ({ path, status }) => statuses.set(path, status);
    await foreign.setContent(
      `<img src="${proxy.origin}/v1/status?foreign"><a href="${proxy.origin}/">console</a>`,
    );
    await foreign.getByRole('link').click();
    await foreign
      .getByText('logged in as local')
      .waitFor()
      .finally(() => foreign.close());
    assert.equal(statuses.get('/v1/status?foreign'), 403);
  },

  async '403 names the missing permission'() {
    const token = await readerToken();
    const { tab } = await throughProxy(FORWARDED);
    await tab.visit('/');
    await tab.page.getByLabel('Token').fill(token);
    await tab.page.keyboard.press('Enter');
    await tab.shows('logged in as key:viewer · all tenants');
    await tab.visit('/cluster/audit?show=node');
    await tab.shows('authz.deny.permission', /permission\W+audit\b/);
  },

  async 'without the module the console says that it cannot verify'() {
    const { event, proxy, tab } = await throughProxy();
    proxy.rewrite = (answer) => {
      if (answer.path.endsWith('.wasm'))
        Object.assign(answer, { status: 404, json: problem('api.not_found', 404) });
    };
    for (const route of Object.values(routes(event))) {
      await tab.visit(route);
      await tab.shows(/cannot verify/, /verifier hasn't been built yet/);
      assert.equal(await tab.proofs('verified').count(), 0, route);
    }
    await tab.visit('/rules');
    assert.ok(!(await tab.text()).includes(REASON));
  },

  async 'an unknown event gets code, meaning and remedy'() {
    const { cluster, tab } = await throughProxy();
    const { code, title, remedy } = await (
      await fetch(`${cluster.origin}/v1/events/${OTHER_GENESIS}`)
    ).json();
    await tab.visit(`/event/${OTHER_GENESIS}`);
    await tab.shows(code, title, remedy.split('`')[0]);
  },

  // The proxy sends these refusals. `make test ONLY=cluster::` has the tests in which real nodes prune and halt.
  async 'a pruned height and a halted node get code, meaning and remedy'() {
    const { event, proxy, tab } = await throughProxy();
    for (const json of [problem('api.pruned', 410), problem('node.halted', 503)]) {
      proxy.rewrite = (answer) => {
        if (answer.path.startsWith('/v1/blocks/')) Object.assign(answer, { status: json.status, json });
      };
      await tab.visit(`/block/${event.height}`);
      await tab.shows(json.code, json.title, json.remedy.split('`')[0], json.detail);
    }
    proxy.rewrite = ({ path, json }) =>
      path === '/v1/status' && Object.assign(json, { state: 'halted', reason: 'the roots differ' });
    await tab.visit('/');
    await tab.shows('node.halted', 'The roots differ', 'Use another node');
  },
};
