// An analyst finds alerts in the list, and judges them on their own pages.

import assert from 'node:assert/strict';
import { appendFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expectAccessible } from '../support/accessibility.js';
import { closeDialog, confirmButton, dialogShows, openSession, startConsole } from '../support/acting.js';
import { openConsole } from '../support/browser.js';
import { devCluster } from '../support/cluster.js';
import { run, start } from '../support/processes.js';
import { startProxy } from '../support/proxy.js';
import { eventually, lazy } from '../support/wait.js';

const ADMINISTRATORS = '--key administrators/admin-1.key --key administrators/admin-2.key';

const world = lazy(async () => {
  const cluster = await devCluster();
  return { cluster, local: await startConsole(cluster) };
});

/** Gives a verdict on the open page, after checking its preview. */
async function judge(tab, button, ...previewed) {
  await tab.main.getByRole('button', { name: button }).click();
  await dialogShows(tab, 'previewed', ...previewed);
  await expectAccessible(tab, `preview of ${button}`);
  await confirmButton(tab).click();
  await dialogShows(tab, 'done');
  await closeDialog(tab);
}

export const tests = {
  async 'a confirmed alert stays blocked, and a false positive is unblocked'() {
    const { cluster, local } = await world();
    const { id } = await cluster.send({ entity_value: '203.0.113.10', title: 'Exploit' }, 'detector');
    const tab = await openSession(local, `/event/${id}`);
    await tab.shows(
      'No verdict yet',
      /is blocked for tenant acme\s+until .*, because policy \S+ matched Exploit/,
    );

    await judge(tab, 'Confirm', 'Exploit', '203.0.113.10', 'No rule changes');
    await tab.shows(/Confirmed by operator/, 'is blocked for tenant acme');
    assert.match(await run(cluster.directory, 'event', 'show', id), /verdict +confirmed, by operator/);

    await judge(tab, 'False positive', 'rule of policy */anomalies: deny ip 203.0.113.10');
    await tab.shows(/Marked as a false positive by operator/, /is not blocked for tenant acme\s+because/);
    await expectAccessible(tab, 'judged event');
    assert.match((await cluster.ask('event', 'show', id)).verdict, /^false positive, by operator/);
  },

  async "a false positive ends a host's own ban"() {
    const { cluster, local } = await world();
    const ask = (line) => cluster.ask(...line.split(' '));
    await ask(
      `agent ticket --scope acme/edge --count 1 --ttl 1h --detect sshd --out edge.ticket ${ADMINISTRATORS}`,
    );
    await ask('agent enrol edge.ticket --keep-ticket --name web --home web/agent --gateway-home web');
    const source = 'number = 1\nbegin = "oldest"\npreset = "sshd"\nfile = "auth.log"';
    writeFileSync(
      join(cluster.directory, 'web/gateway.toml'),
      `network = "cybermesh"\ntenant = "acme"\n[[source]]\n${source}\n`,
    );
    for (const port of [1, 2, 3, 4, 5]) {
      const line = `${new Date().toJSON()} web sshd[${port}]: Failed password for root from 203.0.113.20 port ${port} ssh2\n`;
      appendFileSync(join(cluster.directory, 'web/auth.log'), line);
    }
    start('host', cluster.directory, ['gateway', '--host', 'web']);
    const ban = () => cluster.get('/v1/subjects/203.0.113.20').then(({ rule }) => rule);
    await eventually(async () => assert.equal((await ban())?.scope, 'acme/edge/web'));

    const tab = await openSession(local, `/event/${(await ban()).rests_on[0]}`);
    await tab.shows(/is blocked on 1 of \d+ hosts?/);
    await judge(tab, 'False positive', 'deny ip 203.0.113.20, for scope acme/edge/web');
    await eventually(async () => assert.ok(!(await ban())));
  },

  async 'an outbound alert names the caller, and says why nothing is blocked'() {
    const { cluster, local } = await world();
    const labels = { role: 'malware_server', target: '10.10.3.73' };
    const fields = { entity_value: '203.0.113.30', title: 'Ransomware check-in', labels, severity_id: 3 };
    const { id } = await cluster.send(fields, 'detector');
    const tab = await openSession(local, `/event/${id}`);
    await tab.concludes('Ransomware check-in: 10.10.3.73 called ip 203.0.113.30.');
    const why = /clause critical of policy \*\/anomalies would need event\.severity_id/;
    await tab.shows('is not blocked', why);
    assert.match(await run(cluster.directory, 'event', 'show', id), why);
  },

  async "a node cannot pass off another event's verdict, and its own page has no buttons"() {
    const { cluster } = await world();
    const [judged, other] = [
      await cluster.send({ entity_value: '192.0.2.1' }),
      await cluster.send({ entity_value: '192.0.2.2' }),
    ];
    await cluster.ask('event', 'judge', judged.id, 'confirm');
    const proxy = await startProxy(cluster.origin);
    proxy.redirect = (path) =>
      path.startsWith('/v1/events?')
        ? path.replace(other.id, judged.id).replace('192.0.2.2', '192.0.2.1')
        : path;

    const tab = await openConsole(proxy.origin, cluster.genesis);
    await tab.visitUntil(`/event/${judged.id}`, /Confirmed by operator/);
    await tab.visitUntil(`/event/${other.id}`, /The verdict is unknown/);
    assert.equal(await tab.page.locator('[data-act]').count(), 0);
  },

  async 'the list says who is blocked, and counts repeats only if it has them all'() {
    const { cluster, local } = await world();
    const report = (fields) => cluster.send({ type: 'Anomaly.Flood.v1', ...fields }, 'detector');
    const weak = { entity_value: '198.51.100.2', severity_id: 2 };
    for (const fields of [weak, weak, { entity_value: '198.51.100.1' }]) await report(fields);

    const tab = await openSession(local);
    await tab.page.getByRole('link', { name: 'Anomaly.Flood.v1' }).click();
    await tab.shows('1 event matches');
    await tab.visit('/events?title=Anomaly.Flood.v1');
    await tab.shows('3 events match', /198\.51\.100\.1\s+blocked.*198\.51\.100\.2\s+not blocked.*2 times/s);
    await expectAccessible(tab, 'list with status');

    await tab.page.route('**/v1/events?*', (route) =>
      route.continue({ url: route.request().url().replace('page_size=50', 'page_size=2') }),
    );
    await report(weak);
    await tab.visitUntil('/events?subject=198.51.100.2', /3 events match.*repeated/s);
    assert.doesNotMatch(await tab.text(), /\d times/);
  },

  async 'the live list follows a ban that a later event causes'() {
    const { cluster, local } = await world();
    const tab = await openSession(local, '/events?live=on&subject=198.51.100.9');
    await cluster.send({ entity_value: '198.51.100.9', title: 'Scan', severity_id: 2 }, 'detector');
    await tab.shows(/Scan.*not blocked/s);
    await cluster.send({ entity_value: '198.51.100.9', title: 'Exploit' }, 'detector');
    const states = () => tab.main.locator('td[data-label=Status]').allInnerTexts();
    await eventually(async () => assert.deepEqual(await states(), ['blocked', 'blocked']));
  },
};
