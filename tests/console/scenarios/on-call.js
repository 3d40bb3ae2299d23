// After real alerts and a large list, the console speaks of the attacks.

import assert from 'node:assert/strict';
import { appendFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expectAccessible } from '../support/accessibility.js';
import { closeDialog, confirm, dialogShows, openSession, startConsole } from '../support/acting.js';
import { devCluster } from '../support/cluster.js';
import { run, start } from '../support/processes.js';
import { eventually, lazy } from '../support/wait.js';

const [EXPLOITER, SCANNER, FORGED] = ['203.0.113.66', '192.0.2.140', '203.0.113.99'];
const [SERVERS, ENTRIES, SCANS] = [53, 1500, 30];

/** Returns a line of Suricata's eve.json. */
function alert(signature, severity, fields) {
  const category = 'Attempted Administrator Privilege Gain';
  const common = {
    timestamp: new Date(),
    event_type: 'alert',
    proto: 'TCP',
    app_proto: 'http',
    http: { status: 404 },
    dest_ip: '192.168.0.5',
  };
  return `${JSON.stringify({ ...common, alert: { signature, severity, category }, ...fields })}\n`;
}

/** The policy only proposes a rule against a server that a host of the home network has called. */
function malwareCall(number) {
  const category = 'A Network Trojan was detected';
  return alert('', 1, {
    src_ip: '192.168.0.31',
    dest_ip: `198.51.100.${number}`,
    alert: { signature: 'Malware calls its server', severity: 1, category },
  });
}

const world = lazy(async () => {
  const cluster = await devCluster();
  const gateway = start(
    'gateway',
    cluster.directory,
    'gateway --suricata eve.json --home-network 192.168.0.0/16'.split(' '),
  );
  await eventually(() => assert.match(gateway.output, /gateway_following/));

  const lines = [
    ...Array.from({ length: SERVERS }, (_, index) => malwareCall(index + 1)),
    ...Array.from({ length: SCANS }, () => alert('Port scan', 3, { src_ip: SCANNER })),
    alert('Log4j over UDP', 1, { src_ip: FORGED, proto: 'UDP' }),
    alert('Log4j exploit attempt', 1, { src_ip: EXPLOITER }).replace('{', '{"flow_id":9007199254740993,'),
  ];
  appendFileSync(join(cluster.directory, 'eve.json'), lines.join(''));
  await eventually(async () => assert.ok((await cluster.get(`/v1/subjects/${EXPLOITER}`)).blocked));

  const feed = Array.from({ length: ENTRIES }, (_, index) => `44.1.${index >> 8}.${index & 255}\n`);
  writeFileSync(join(cluster.directory, 'feed.txt'), feed.join(''));
  await cluster.ask('rule', 'sync', 'feed', 'feed.txt');
  return { cluster, local: await startConsole(cluster) };
});

const column = (tab, name) => tab.main.locator(`td[data-label="${name}"]`).allInnerTexts();

export const tests = {
  async 'the first screen of Events shows attacks, and one click shows the list'() {
    const tab = await openSession((await world()).local, '/events');
    await tab.shows('Log4j exploit attempt', 'Port scan', '85 events match');
    assert.doesNotMatch(await tab.text(), /Rule\.DenyList/);
    await expectAccessible(tab, 'findings');
    await tab.page.getByRole('link', { name: 'All events' }).click();
    await tab.shows('Rule.DenyList.v1', '1,585 events match');
  },

  async 'Rules has one row for the list, and finds a rule by its attack'() {
    const tab = await openSession((await world()).local, '/rules');
    await tab.shows('1,501 rules are active.', '1,500 entries');
    assert.deepEqual([await column(tab, 'Subject'), await column(tab, 'List')], [[EXPLOITER], ['feed']]);
    await expectAccessible(tab, 'rules with a list');

    await tab.page.getByRole('link', { name: 'feed', exact: true }).click();
    await tab.concludes('1,500 rules match.');
    await tab.visit('/rules?search=log4j');
    await tab.concludes('1 rule matches.');
    assert.deepEqual(await column(tab, 'Subject'), [EXPLOITER]);
    await tab.visit('/rules?search=shellshock');
    await tab.shows('No rule matches this filter.');
  },

  async 'one exploit ranks above thirty scans'() {
    const tab = await openSession((await world()).local);
    await tab.shows(/Top attacks.*Log4j exploit attempt\s+severe\s+1\s.*Port scan\s+30\s.*Top attackers/s);
  },

  async 'an ignored alert is explained, here and by rule explain'() {
    const { cluster, local } = await world();
    const why =
      /clause unproven of policy \*\/suricata ignores it; clause priority-1 of policy \*\/suricata would need event\.labels\.handshake == "true"/;
    const tab = await openSession(local, `/subject/ip/${FORGED}`);
    await eventually(async () => assert.match(await tab.heading(), why));
    assert.match(await tab.heading(), /Log4j over UDP/);
    assert.match(await run(cluster.directory, 'rule', 'explain', FORGED), why);
  },

  async "an event's page leads with the attack, lays out its payload, and folds its proof"() {
    const { cluster, local } = await world();
    const [id] = (await cluster.get(`/v1/subjects/${EXPLOITER}`)).rule.rests_on;
    const tab = await openSession(local, `/event/${id}`);
    await tab.concludes(`Log4j exploit attempt against 192.168.0.5, from ip ${EXPLOITER}.`);
    await tab.shows('Proven in this browser', /^ {2}"flow_id": 9007199254740993,$/m, /^ {4}"severity": 1,$/m);
    assert.doesNotMatch(await tab.text(), /Ordered in|Save the receipt/);
    await expectAccessible(tab, 'folded event');
    await tab.unfoldProof();
    await tab.shows('Ordered in', 'Save the receipt');
  },

  async 'fifty pending rules are approved with one confirmation, and two are rejected'() {
    const { cluster, local } = await world();
    const pendingIds = async () => (await cluster.get('/v1/rules/pending')).pending_rules.map(({ id }) => id);
    const tab = await openSession(local, '/rules/pending');
    await tab.concludes('53 rules wait for approval.');

    await tab.main.getByRole('button', { name: 'Approve', exact: true }).first().click();
    await dialogShows(tab, 'previewed', /Malware calls its server on 192\.168\.0\.31\s+Blocks 1 address/);
    await closeDialog(tab);

    await tab.button('Select all').click();
    await expectAccessible(tab, 'selected rules');
    await tab.button('Approve selected…').click();
    await dialogShows(
      tab,
      'previewed',
      'Approve 50 pending rules',
      'Malware calls its server on 192.168.0.31',
    );
    await expectAccessible(tab, 'preview of several rules');
    await confirm(tab, 'known malware', 'done', '50 of 50 requests applied');
    await eventually(async () => assert.equal((await pendingIds()).length, 3));
    assert.equal((await cluster.get('/v1/rules?newest=true&origin=requested')).total, 50);

    await closeDialog(tab);
    await tab.visitUntil('/rules', /Malware calls its server on 192\.168\.0\.31\s+policy .*\s+approved by/);
    const [approved] = (await cluster.get('/v1/rules?newest=true&origin=requested')).rules;
    await tab.visitUntil(
      `/subject/ip/${approved.value}`,
      /matched Malware calls its server, and \S+ approved it/,
    );

    await tab.visitUntil('/rules/pending', /3 rules wait/);
    const boxes = tab.main.getByRole('checkbox');
    for (const index of [0, 2]) await boxes.nth(index).check();
    const spared = await boxes.nth(1).getAttribute('value');
    await tab.button('Reject selected…').click();
    await confirm(tab, 'a CDN', 'done', 'Reject 2 pending rules');
    await eventually(async () => assert.deepEqual(await pendingIds(), [spared]));
  },

  async 'seven exploits do not hide the most frequent attack, and countries and networks are ranked'() {
    const { cluster, local } = await world();
    const labels = { geo_country: 'NZ', geo_asn: '64500', geo_org: 'Example Hosting' };
    let last;
    for (let number = 1; number <= 7; number += 1)
      last = await cluster.send({ entity_value: `44.2.0.${number}`, title: `Exploit ${number}`, labels });

    const tab = await openSession(local);
    await tab.shows(
      /Top attacks.*Exploit.*Port scan\s+30\s.*Top attackers/s,
      /Top networks\s+AS64500 Example Hosting\s+severe\s+7\s+Top countries\s+NZ\s+severe\s+7/,
    );
    await tab.page.getByRole('link', { name: 'NZ', exact: true }).click();
    await tab.shows('7 events match', 'NZ · AS64500 Example Hosting');
    await tab.visitUntil(`/event/${last.id}`, /The address is in NZ · AS64500 Example Hosting\./);
    for (const [group, key] of [
      ['countries', 'NZ'],
      ['networks', '64500'],
    ]) {
      const { groups } = await cluster.ask('event', 'top', group);
      assert.deepEqual(
        groups.map((row) => [row.key, row.events]),
        [[key, 7]],
      );
    }
  },

  async 'an agent that claims a huge number of dropped packets changes no other row'() {
    const tab = await openSession((await world()).local);
    const rows = await tab.page.evaluate(async () => {
      const { droppedCard } = await import(
        new URL('rankings.js', document.querySelector('script[src]').src).href
      );
      const honest = { path: 'acme/web-1', last: { dropped_packets: 1234 } };
      const liar = { path: 'acme/liar', last: { dropped_packets: 2 ** 63 } };
      const rowAmong = (agents) => droppedCard({ agents }).querySelector('[data-key="acme/web-1"]').outerHTML;
      return [rowAmong([honest]), rowAmong([liar, honest])];
    });
    assert.match(rows[0], /1,234/);
    assert.equal(rows[1], rows[0]);
  },

  async 'rule explain does not blame the event of a block that an operator has lifted'() {
    const { cluster } = await world();
    await cluster.ask('rule', 'lift', EXPLOITER, '--reason', 'a test of our own');
    const text = await eventually(async () => {
      const answer = await run(cluster.directory, 'rule', 'explain', EXPLOITER);
      assert.match(answer, /last rule .* lifted by/);
      return answer;
    });
    assert.doesNotMatch(text, /its effect/);
  },
};
