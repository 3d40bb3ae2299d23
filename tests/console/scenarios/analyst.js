// The overview and the subject page answer an analyst's questions, and their commands work as copied.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expectAccessible } from '../support/accessibility.js';
import { openConsole } from '../support/browser.js';
import { ownCluster } from '../support/cluster.js';
import { startProxy } from '../support/proxy.js';
import { ATTACKER, DENIED, TYPE, shared } from '../support/shared.js';

const KEYS = ['--key', 'administrators/admin-1.key', '--key', 'administrators/admin-2.key'];
/** A shell would run a part of this name if the console did not quote it, and a command would take it for an option. */
const HOSTILE = '--x $(touch pwned); `touch pwned` "*"';
const POLICY = `policy:
  name: ssh
  version: 1.0.0
  tenant: acme
  rules:
    - {name: doubtful, condition: event.labels.service == "ssh", action: propose, for: 1h}
`;

const cardOf = (tab, title) =>
  tab.page.locator('.card', { has: tab.page.getByRole('heading', { name: title, exact: true }) });
const cells = (card, column) => card.locator(`td[data-label="${column}"]`).allInnerTexts();

/** Lets a shell split the page's first command that contains `text`, and runs it. */
async function runCopied(cluster, tab, text) {
  const copied = await tab.page.locator('.command code', { hasText: text }).first().textContent();
  const words = execFileSync('sh', ['-c', `cybermesh() { printf '%s\\n' "$@"; }; ${copied}`], {
    cwd: cluster.folder,
    encoding: 'utf8',
  });
  await cluster.ask(...words.trimEnd().split('\n'));
}

export const tests = {
  async 'the overview of a tenant ranks attackers, counts blocks, and shows no refusal'(t) {
    const cluster = await ownCluster(t, '--operator');
    await cluster.ask('auth', 'register', 'viewer', '--role', 'viewer', '--tenant', 'acme', ...KEYS);
    for (const last of [1, 2, 2]) await cluster.send({ entity_value: `192.0.2.${last}`, severity_id: 2 });
    await cluster.ask('rule', 'deny', DENIED, '--reason', 'scans', '--scope', 'acme');
    const proxy = await startProxy(cluster.origin, {
      authorization: `Bearer ${readFileSync(join(cluster.folder, 'viewer/client.token'), 'utf8').trim()}`,
    });
    const tab = await openConsole(proxy.origin, cluster.genesis);
    await tab.visitUntil('/', /^1 rule is in force\.$/m);
    await tab.shows(
      'logged in as key:viewer · tenant acme',
      'The chain is deciding.',
      /New blocks\s+1\s+in the last 60 min/,
    );
    assert.doesNotMatch(await tab.text(), /authz\./);
    assert.deepEqual(await cells(cardOf(tab, 'Top attackers'), 'Subject'), ['ip 192.0.2.2', 'ip 192.0.2.1']);
    assert.deepEqual(await cells(cardOf(tab, 'Top attackers'), 'Events'), ['2', '1']);
    assert.deepEqual(await cells(cardOf(tab, 'Top detectors'), 'Detector'), ['edge-1']);
    assert.ok((await cardOf(tab, 'New blocks').locator('rect.count').boundingBox()).width > 3);

    await tab.page.getByRole('link', { name: '7d' }).click();
    await tab.shows(/New blocks\s+1\s+in the last 7 days/);
    await tab.visit('/?since=2020-01-01&until=2020-01-02 12:00');
    await tab.shows(/New blocks\s+0\s+from 2020-01-01 00:00:00 UTC to 2020-01-02 12:00:00 UTC/);
    proxy.rewrite = ({ path, json }) =>
      path.startsWith('/v1/top/subjects') && (json.as_of.complete_since = '2021-01-01T00:00:00.000Z');
    await tab.visit('/');
    await tab.shows('complete only since 2021-01-01 00:00:00 UTC');
    await tab.visit('/?since=soon');
    await tab.concludes('The time range is invalid.');
  },

  async 'a subject lists the events behind its rule apart from later ones, and marks the rule in its chart'() {
    const { cluster } = await shared();
    const entity_value = '203.0.113.67';
    for (const producer of ['edge-1', 'edge-2']) await cluster.send({ type: TYPE, entity_value }, producer);
    await cluster.send({ entity_value, title: 'A later finding', confidence_bp: 10_000 });
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visit(`/subject/ip/${entity_value}`);
    const tables = cardOf(tab, 'Why').locator('table');
    assert.deepEqual(await cells(tables.first(), 'Finding'), [TYPE, TYPE]);
    assert.deepEqual(await cells(tables.nth(1), 'Finding'), ['A later finding']);
    await tab.shows(/deny for tenant acme until .* UTC/);
    assert.ok((await tab.page.locator('.band.standing').boundingBox()).width > 10);
    assert.deepEqual(await cells(cardOf(tab, 'History'), 'Change'), ['made']);
  },

  async 'the copied commands approve, lift and judge, also for a hostile subject'(t) {
    const cluster = await ownCluster(t, '--operator');
    writeFileSync(join(cluster.folder, 'ssh.yaml'), POLICY);
    await cluster.ask('policy', 'add', 'ssh.yaml', ...KEYS);
    await cluster.send({ entity_kind: 'process', entity_value: HOSTILE, labels: { service: 'ssh' } });
    const route = `/subject/process/${encodeURIComponent(HOSTILE)}`;
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visitUntil('/', /Waiting for approval/);
    await runCopied(cluster, tab, 'rule approve');
    await tab.visitUntil(route, /is blocked for tenant acme until/);
    assert.doesNotMatch(await tab.text(), /Waiting for approval/);
    await runCopied(cluster, tab, 'rule lift --action');
    await tab.visitUntil(route, /is not blocked/);
    assert.deepEqual(await cells(cardOf(tab, 'History'), 'Change'), [
      'lifted',
      'made',
      'approved',
      'proposed',
    ]);
    // The lift has cleared the score, so only a new finding has a chart, and can be refuted.
    const { id } = await cluster.send({ entity_kind: 'process', entity_value: HOSTILE });
    await tab.visitUntil(route, /The score is/);
    assert.equal(await tab.page.locator('.band.past').count(), 1);
    await tab.visit(`/event/${id}`);
    await runCopied(cluster, tab, 'false-positive');
    await tab.visitUntil(`/event/${id}`, /This event does not count in the score of 0 %/);

    for (const entity_value of ["it's", 'ends in \\']) {
      await cluster.send({ entity_kind: 'process', entity_value, labels: { service: 'ssh' } });
      await tab.visitUntil(`/subject/process/${encodeURIComponent(entity_value)}`, /unsafe in a shell/);
      assert.equal(await tab.page.locator('.command', { hasText: 'rule approve' }).count(), 0);
    }
    await expectAccessible(tab, 'subject with a pending rule');
  },

  async 'each copied command for a false positive ends the block'(t) {
    const cluster = await ownCluster(t, '--operator');
    writeFileSync(join(cluster.folder, 'ssh.yaml'), POLICY.replace('propose', 'block'));
    await cluster.ask('policy', 'add', 'ssh.yaml', ...KEYS);
    const tab = await openConsole(cluster.origin, cluster.genesis);
    for (const [entity_value, command] of [
      [ATTACKER, 'rule lift --false-positive'],
      [DENIED, 'event judge'],
    ]) {
      await cluster.send({ entity_value, labels: { service: 'ssh' } });
      await tab.visitUntil(`/subject/ip/${entity_value}`, /is blocked for tenant acme until/);
      await runCopied(cluster, tab, command);
      await tab.visitUntil(`/subject/ip/${entity_value}`, /is not blocked/);
    }
  },

  async 'a subject with scores in two tenants opens with the highest, and no request is refused'(t) {
    const cluster = await ownCluster(t);
    await cluster.ask('key', 'create', 'producers/far.key', '--role', 'producer', '--open-keys');
    const terms = ['--tenant', 'globex', '--owner', 'far', '--type', 'Anomaly.*'];
    await cluster.ask('key', 'register', 'producers/far.key.pub', ...terms, ...KEYS);
    await cluster.send({ entity_value: ATTACKER, confidence_bp: 2000 });
    await cluster.send({ entity_value: ATTACKER, tenant: 'globex' }, 'far');
    const proxy = await startProxy(cluster.origin);
    const refused = [];
    proxy.rewrite = ({ path, status }) => status >= 400 && path.startsWith('/v1/') && refused.push(path);
    const tab = await openConsole(proxy.origin, cluster.genesis);
    await tab.visit(`/subject/ip/${ATTACKER}`);
    await tab.shows('Score for tenant globex');
    await tab.page.getByRole('link', { name: 'acme', exact: true }).click();
    await tab.shows('Score for tenant acme');
    assert.deepEqual(refused, []);
  },
};
