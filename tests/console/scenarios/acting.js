// An analyst acts through `cybermesh console`, and an attacker gets no signature from it.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { join } from 'node:path';
import { expectAccessible } from '../support/accessibility.js';
import {
  closeDialog,
  confirm,
  confirmButton,
  dialogShows,
  openSession,
  startConsole,
} from '../support/acting.js';
import { openConsole } from '../support/browser.js';
import { ownCluster } from '../support/cluster.js';
import { start } from '../support/processes.js';
import { eventually, lazy } from '../support/wait.js';

const ADMINISTRATORS = '--key administrators/admin-1.key --key administrators/admin-2.key';
const MARKUP = '<img src=x onerror=alert(1)><button data-act>';
const FOLLOWED = '1 of 1 agent has followed';

/** A cluster with one agent and two operators. It lasts until the run ends, and its nodes can be stopped. */
const world = lazy(async () => {
  const cluster = await ownCluster({ after() {} }, '--operator', '--producer', 'edge-2', '--policy', 'score');
  const cli = (line) => cluster.ask(...line.split(' '));
  await cli('rule allow 52.0.0.0/15 --reason partner');
  await cli(`gov set approvals=2 agent_ack_min_ms=200 ${ADMINISTRATORS}`);
  await cli(`agent ticket --scope acme/edge --count 1 --ttl 1h --out edge.ticket ${ADMINISTRATORS}`);
  start(
    'fra-7',
    cluster.directory,
    'agent --home fra-7 --join edge.ticket --name fra-7 --file blocked.txt --format plain'.split(' '),
  );
  await cli('key create bob.key --open-keys');
  await cli(`key register bob.key.pub --tenant acme --owner bob --type Rule.* ${ADMINISTRATORS}`);

  await eventually(async () => assert.equal((await cluster.get('/v1/agents')).agents.length, 1));

  const subject = (value) => cluster.get(`/v1/subjects/${encodeURIComponent(value)}`);
  return {
    cluster,
    cli,
    subject,
    local: await startConsole(cluster),
    enforced: () => readFileSync(join(cluster.directory, 'blocked.txt'), 'utf8'),
    expectBlocked: (value, blocked) =>
      eventually(async () => assert.equal((await subject(value)).blocked, blocked, value)),
    /** Returns the types of all decided events about a subject, rejected ones too. */
    signed: async (value) =>
      (await cluster.get(`/v1/events?subject=${value}`)).events.map(({ event }) => event.type),
  };
});

async function attackFrom(address, title = 'SSH brute force') {
  const { cluster, expectBlocked } = await world();
  const finding = { entity_kind: address.includes('/') ? 'cidr' : 'ip', entity_value: address, title };
  await Promise.all(['edge-1', 'edge-2'].map((key) => cluster.send(finding, key)));
  await expectBlocked(address, true);
}

function press(within, name) {
  return within.getByRole('button', { name, exact: true }).first().click();
}

async function search(tab, text) {
  await tab.page.locator('#query').fill(text);
  await tab.page.keyboard.press('Enter');
}

async function unblock(tab, address, ...expected) {
  await search(tab, address);
  await tab.page.locator('h1', { hasText: address }).waitFor();
  await press(tab.main, 'Unblock');
  await dialogShows(tab, 'previewed', ...expected);
}

async function block(tab, text, ...expected) {
  await press(tab.main, 'Block or allow…');
  await tab.page.getByLabel('Address, prefix or name').fill(text);
  await tab.page.keyboard.press('Enter');
  await dialogShows(tab, 'previewed', ...expected);
}

export const tests = {
  async 'one search, a reason and two clicks unblock an address, and markup stays text'() {
    const { local, enforced } = await world();
    await attackFrom('203.0.113.7', MARKUP);
    await eventually(() => assert.match(enforced(), /203\.0\.113\.7/));
    const tab = await openSession(local);

    await search(tab, '203.0.113[.]7:443');
    await tab.shows(MARKUP);
    await press(tab.main, 'Unblock');
    await dialogShows(tab, 'previewed', '1 address', 'tenant acme', 'acme/edge/fra-7');
    await dialogShows(tab, 'previewed', 'New alerts can block it again', 'Allow it for a while');
    await tab.page.keyboard.insertText(MARKUP);
    await expectAccessible(tab, 'preview');
    await confirmButton(tab).click();
    await dialogShows(tab, 'done', 'is not blocked', FOLLOWED);
    assert.doesNotMatch(enforced(), /203\.0\.113\.7/);
    await tab.page.locator('h1', { hasText: 'is not blocked' }).waitFor();
    assert.equal(await tab.page.locator('img').count(), 0);
    await expectAccessible(tab, 'outcome');

    await tab.page.getByRole('dialog').getByRole('link', { name: 'Receipt' }).click();
    await tab.settled('event');
    await tab.shows('Rule.Lift.v1', MARKUP);
  },

  async 'a false positive frees and allows the /64 of an IPv6 address'() {
    const { local, subject } = await world();
    await attackFrom('2001:db8:1:2::/64');
    const tab = await openSession(local);
    await unblock(tab, '2001:db8:1:2::5', 'Unblock 2001:db8:1:2::/64', 'one IPv6 network');
    await tab.page.getByLabel('False positive').check();
    await tab.page.getByLabel('Also allow it for').selectOption('4 hours');
    await dialogShows(tab, 'previewed', 'allows it for 4 hours');
    await confirm(tab, 'our monitor', 'done', 'refute', 'is allowed');
    const { rule, other_rules } = await subject('2001:db8:1:2::5');
    assert.deepEqual([rule.action, rule.reason, other_rules], ['allow', 'our monitor', []]);
  },

  async 'Unblock frees only the address from a prefix or a list, and finds the rules of other scopes'() {
    const { cluster, cli, local, expectBlocked } = await world();
    writeFileSync(join(cluster.directory, 'feed.txt'), '44.1.0.0/24\n');
    await cli('rule sync feed feed.txt');
    await cli('rule deny 44.2.0.0/24 --reason scans');
    await cli('rule deny 44.3.0.1 --reason scans');
    await cli('rule deny 44.3.0.1 --reason scans --scope acme/edge');
    const tab = await openSession(local);

    await unblock(tab, '44.3.0.1', 'Its 2 rules stay');
    await tab.page.getByLabel('The whole rule ends for acme.').check();
    await confirm(tab, 'a customer', 'done', 'Another rule still blocks it');
    await press(tab.page, 'Unblock that too');
    await dialogShows(tab, 'previewed', 'in path acme/edge');
    await confirm(tab, 'a customer');
    await expectBlocked('44.3.0.1', false);

    for (const network of ['44.1.0', '44.2.0']) {
      await closeDialog(tab);
      await unblock(tab, `${network}.1`, 'Allows 1 address in tenant acme for 24 hours');
      await confirm(tab, 'a customer');
      await expectBlocked(`${network}.1`, false);
      await expectBlocked(`${network}.2`, true);
    }
  },

  async 'buttons end the block of a hostile name, and an allow'() {
    const { cluster, cli, local } = await world();
    const name = `a'"${MARKUP}`;
    await cluster.ask('rule', 'deny', name, '--kind', 'process', '--reason', 'hostile');
    await cli('rule allow 44.9.0.1 --reason visitor');
    const tab = await openSession(local, '/rules');
    for (const [reason, verb, heading] of [
      ['hostile', 'Unblock', `Unblock process ${name}`],
      ['visitor', 'Lift', 'Stop allowing 44.9.0.1'],
    ]) {
      await tab.visitUntil('/rules', new RegExp(reason));
      await press(tab.main.locator('tr', { hasText: reason }), verb);
      await confirm(tab, 'checked', 'done', heading, 'is not blocked');
      assert.equal(await tab.page.locator('img').count(), 0);
    }
  },

  async 'nodes that withhold a proof prevent no unblock, and the page finds the one that supplies it'() {
    const { cluster, cli, expectBlocked } = await world();
    await cli('rule deny 44.10.0.1 --reason scans');
    await expectBlocked('44.10.0.1', true);
    // This console changes its node. It has another key, because `--code` serves the newest console of a key.
    const tab = await openSession(await startConsole(cluster, '--key', 'bob.key'), '/rules');
    let honest = null;
    await tab.page.route('**/v1/subjects/**', async (route) => {
      if (route.request().headers()['cybermesh-node'] === honest) return route.continue();
      const json = await cluster.get(
        route
          .request()
          .url()
          .slice(tab.base.length - 1),
      );
      json.proof.lists = [];
      await route.fulfill({ json });
    });
    await tab.page.route('**/v1/subtrees/**', (route) =>
      route.fulfill({ status: 410, json: { code: 'api.pruned' } }),
    );
    await unblock(tab, '44.10.0.1', '1 address');
    await tab.shows('The proof has not arrived', /is blocked\s+as the node reports/);
    await closeDialog(tab);

    honest = 'node-3';
    await tab.visit('/subject/ip/44.10.0.1');
    await tab.proofs('verified').first().waitFor();
    assert.doesNotMatch(await tab.text(), /The proof has not arrived/);
  },

  async 'a late preview is never confirmed, and a double click signs once'() {
    const { local, subject, signed } = await world();
    const tab = await openSession(local, '/rules');
    await block(tab, '44.4.0.1', 'for 1 hour');
    await tab.page.keyboard.insertText('scans');

    const held = [];
    await tab.page.route('**/local/actions', (route) => (held.length ? route.continue() : held.push(route)));
    await tab.page.getByLabel('Duration').selectOption('7 days');
    await tab.page.getByRole('dialog').getByLabel('Reason').press('Enter');
    await dialogShows(tab, 'loading');
    await tab.page.getByRole('dialog').getByLabel('Scope').selectOption('acme/edge');
    await dialogShows(tab, 'previewed', 'path acme/edge for 7 days');
    await held[0].continue().catch(() => {});
    await eventually(() => assert.ok(held[0].request().failure(), 'the page aborts the old preview'));

    await confirmButton(tab).dblclick();
    await dialogShows(tab, 'done', FOLLOWED, 'is blocked');
    assert.equal((await subject('44.4.0.1')).rule.scope, 'acme/edge');
    assert.deepEqual(await signed('44.4.0.1'), ['Rule.Deny.v1']);
  },

  async 'the keyboard sets and ends the kill switch, and the agent follows'() {
    const { local, enforced } = await world();
    await attackFrom('203.0.113.8');
    const tab = await openSession(local, '/rules');
    for (const verb of ['Suspend', 'Resume']) {
      await tab.button(`${verb} automatic rules`).press('Enter');
      await dialogShows(tab, 'previewed', `${verb} automatic rules`, 'tenant acme');
      await tab.page.keyboard.type('drill\n');
      await dialogShows(tab, 'done', FOLLOWED);
      assert.equal(enforced().includes('203.0.113.8'), verb === 'Resume');
      await closeDialog(tab);
    }
  },

  async 'a second key approves or rejects a wide rule, but signs nothing for a replaced one'() {
    const { cluster, cli, local, subject, signed } = await world();
    const first = await openSession(local, '/rules');
    await block(first, '46.0.0.0/15', '131,072 addresses', 'second operator');
    await confirm(first, MARKUP, 'previewed');
    await first.page.getByLabel('I accept this risk').check();
    await confirm(first, MARKUP, 'pending');
    await first.shows('Needs another operator', '131,072 addresses, for 60 min, priority 500');

    const bob = await openSession(await startConsole(cluster, '--key', 'bob.key'));
    const row = (text) => bob.main.locator('tr', { hasText: text });
    await bob.shows('acts as bob');
    await press(row('46.0.0.0/15'), 'Approve');
    await dialogShows(bob, 'previewed', 'Approve blocking 46.0.0.0/15', 'for 1 hour', MARKUP);
    await cli('rule deny 46.0.0.0/15 --ttl 30d --reason swapped --yes');
    await bob.page.getByLabel('I accept this risk').check();
    await confirm(bob, 'agreed', 'failed', 'replaced', 'not signed');
    assert.deepEqual(await signed('46.0.0.0/15'), ['Rule.Deny.v1', 'Rule.Deny.v1']);

    await cli('rule deny 48.0.0.0/15 --reason typo --yes');
    await bob.visitUntil('/', /typo/);
    for (const [reason, verb] of [
      ['swapped', 'Approve'],
      ['typo', 'Reject'],
    ]) {
      await closeDialog(bob);
      await press(row(reason), verb);
      await bob.page.getByLabel('I accept this risk').check();
      const text = await confirm(bob, 'checked', 'done', verb === 'Approve' ? FOLLOWED : 'is not blocked');
      assert.equal(text.includes('followed'), verb === 'Approve');
    }
    assert.deepEqual((await subject('48.0.0.0/15')).pending_rules, []);

    // A lift rejects neither a pending lift nor the entry of a list.
    await closeDialog(bob);
    writeFileSync(join(cluster.directory, 'wide.txt'), '54.0.0.0/15\n');
    await cli('rule sync wide wide.txt');
    await cli('rule lift 52.0.0.0/15 --reason ended');
    await bob.visitUntil('/', /52\.0\.0\.0/);
    for (const prefix of ['52.0.0.0/15', '54.0.0.0/15'])
      assert.deepEqual(await row(prefix).getByRole('button').allInnerTexts(), ['Approve']);

    await cli('rule deny 46.0.0.0/15 --ttl 30d --reason prolonged --yes');
    await bob.visitUntil('/', /prolonged/);
    await press(row('prolonged'), 'Reject');
    await dialogShows(bob, 'previewed', 'Reject and unblock 46.0.0.0/15');
  },

  async 'a foreign page and a rebound name get no signature, even with the token and a preview'(t) {
    const { local, signed, subject } = await world();
    const tab = await openSession(local, '/rules');
    const previewed = tab.page.waitForResponse((response) => response.request().method() === 'POST');
    await block(tab, '44.5.0.1');
    const path = `/local/actions/${(await (await previewed).json()).id}/confirm`;
    const token = await tab.page.evaluate(() => sessionStorage['cybermesh.token']);
    const headers = { authorization: `Bearer ${token}`, 'content-type': 'application/json' };

    const html = `<!doctype html><iframe src="${local.origin}/"></iframe>
      <form method=post enctype=text/plain action="${local.origin}${path}"><input name='{"reason":"' value='"}'></form>`;
    const server = createServer((_, response) => response.setHeader('content-type', 'text/html').end(html));
    await once(server.listen(0, '127.0.0.1'), 'listening');
    t.after(() => server.close().closeAllConnections());
    const foreign = await tab.page.context().browser().newPage();
    t.after(() => foreign.close());
    const post = (url, mode) =>
      foreign.evaluate(
        ([url, options]) =>
          fetch(url, options).then(
            ({ status }) => status,
            () => 'blocked',
          ),
        [url, { method: 'POST', body: '{"reason":"forged"}', headers, mode }],
      );

    await foreign.goto(`http://www.evil.example:${server.address().port}/page`);
    assert.match(foreign.frames()[1].url(), /^chrome-error:/);
    assert.equal(await post(local.origin + path, 'cors'), 'blocked');
    await post(local.origin + path, 'no-cors');
    await foreign.locator('input').press('Enter');
    await foreign.getByText('authz.deny.cross_site').waitFor();

    // After a rebinding, the attacker's page has the origin of the console's port.
    const rebound = `http://rebound.evil.example:${new URL(local.origin).port}`;
    const refusal = await foreign.goto(`${rebound}/v1/status`);
    assert.equal((await refusal.json()).code, 'api.host');
    assert.equal(await post(path, 'cors'), refusal.status());

    await confirm(tab, 'by the analyst');
    await eventually(async () => assert.deepEqual(await signed('44.5.0.1'), ['Rule.Deny.v1']));
    assert.equal((await subject('44.5.0.1')).rule.reason, 'by the analyst');
  },

  async "a node's page has no action and no command"() {
    const { cluster, cli, expectBlocked } = await world();
    await cli('rule deny 50.0.0.0/15 --reason botnet --yes');
    await cli('rule deny 44.6.0.1 --reason scans');
    await expectBlocked('44.6.0.1', true);
    const tab = await openConsole(cluster.origin, cluster.genesis);
    for (const [route, text] of [
      ['/', 'botnet'],
      ['/rules', 'scans'],
      ['/subject/ip/44.6.0.1', 'scans'],
    ]) {
      await tab.visit(route);
      await tab.shows(text, 'These pages only read');
      assert.equal(await tab.page.locator('[data-act]').count(), 0);
      assert.doesNotMatch(await tab.text(), /cybermesh (rule|event)|\bCopy\b/);
    }
  },

  async 'without a quorum the outcome is unknown, and a repeated request has one effect'() {
    const { cluster, signed } = await world();
    const tab = await openSession(await startConsole(cluster), '/rules');
    await block(tab, '44.7.0.1');
    await cluster.kill('node-3', 'node-4');
    await tab.page.route('**/confirm', (route) => route.fetch().then(() => route.abort()));
    await confirm(tab, 'scans', 'unknown', 'cannot act twice');

    await tab.visit('/subject/ip/44.7.0.1');
    await tab.shows('The outcome is unknown. Block 44.7.0.1');
    await press(tab.main, 'Block');
    await dialogShows(tab, 'unknown');
    cluster.start('node-3', 'node-4');
    await dialogShows(tab, 'done', 'is blocked');
    assert.deepEqual(await signed('44.7.0.1'), ['Rule.Deny.v1']);
  },

  async 'a local process that stops after the confirmation leaves the outcome unknown'() {
    const local = await startConsole((await world()).cluster);
    const tab = await openSession(local, '/rules');
    await block(tab, '44.8.0.1');
    await tab.page.route('**/confirm', (route) =>
      route
        .fetch()
        .then(local.kill)
        .then(() => route.abort()),
    );
    await confirm(tab, 'scans', 'unknown', 'before you repeat it');
    await closeDialog(tab);
    await tab.page.getByRole('link', { name: 'Now' }).click();
    await tab.shows('Your console has stopped.', 'The outcome is unknown.');
  },
};
