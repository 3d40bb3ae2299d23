// Real agents enforce a rule, a real gateway reports, and the pages show the fleet, the coverage and the kill switch.

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expectAccessible } from '../support/accessibility.js';
import { confirm, openSession, startConsole } from '../support/acting.js';
import { openConsole } from '../support/browser.js';
import { start } from '../support/processes.js';
import { startProxy } from '../support/proxy.js';
import { ATTACKER, shared } from '../support/shared.js';
import { eventually, lazy } from '../support/wait.js';

const SCOPE = 'acme/pop';
const [RUNNING, STOPPED] = ['fra-7', 'ams-1'];
/** A rule for the path of the two agents blocks this address. */
const SOURCE = '198.51.100.99';
const COVERAGE = `/subject/ip/${SOURCE}`;
const FILTER = 'Name, attribute or output';
const MARKUP = '<img src=x onerror=alert(1)>';

const fleet = lazy(async () => {
  const { cluster } = await shared();
  const keys = ['--key', 'administrators/admin-1.key', '--key', 'administrators/admin-2.key'];
  await cluster.ask(
    'agent',
    'ticket',
    '--scope',
    SCOPE,
    '--count',
    '2',
    '--ttl',
    '1h',
    '--out',
    'pop.ticket',
    ...keys,
  );
  const agents = Object.fromEntries(
    [RUNNING, STOPPED].map((name) => {
      const identity = [
        '--home',
        name,
        '--join',
        'pop.ticket',
        '--name',
        name,
        '--attribute',
        `site=${name}${MARKUP}`,
      ];
      return [
        name,
        start(name, cluster.directory, ['agent', ...identity, '--file', `${name}.txt`, '--format', 'plain']),
      ];
    }),
  );
  await cluster.ask('rule', 'deny', SOURCE, '--scope', SCOPE, '--reason', 'scans', '--ttl', '1h');
  const hasRule = (name) =>
    assert.ok(readFileSync(join(cluster.directory, `${name}.txt`), 'utf8').includes(SOURCE));
  await eventually(() => Object.keys(agents).forEach(hasRule));

  writeFileSync(join(cluster.directory, 'eve.json'), '');
  const gateway = start('gateway', cluster.directory, [
    'gateway',
    '--suricata',
    'eve.json',
    '--home-network',
    '10.0.0.0/8',
  ]);
  await eventually(async () => assert.match(JSON.stringify(await cluster.get('/v1/detectors')), /healthy/));
  await gateway.kill();
  return { cluster, agents };
});

function row(tab, text) {
  return tab.page.locator('tbody tr', { hasText: text });
}

export const tests = {
  async 'coverage shows the agents that enforce a rule, and an acknowledgement has a verified receipt'() {
    const { cluster, agents } = await fleet();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visitUntil(COVERAGE, /2 of 2 agents block it/);
    // The agent falls silent while the next tests run.
    await agents[STOPPED].kill();
    await tab.shows(
      '2 enforcing',
      /enforcing since .*\d\d:\d\d/,
      'what the agents have signed',
      'rules and agents is proven complete for all tenants',
    );
    await tab.visit('/rules');
    assert.match(await row(tab, SOURCE).innerText(), /path acme\/pop/);
    await row(tab, SOURCE).getByRole('link', { name: SOURCE }).click();
    await tab.shows(`ip ${SOURCE} is blocked for path ${SCOPE} until`);

    await row(tab, RUNNING).locator('[data-label=Acknowledged] a').click();
    await tab.unfoldProof();
    await tab.shows(
      `Agent ${SCOPE}/${RUNNING} acknowledged the rules of height`,
      'Verified in this browser',
      'agent.applied',
      /Outputs\s+file/,
    );
  },

  async 'a node that hides an agent or a path fails the proof'() {
    const { cluster } = await fleet();
    const proxy = await startProxy(cluster.origin);
    const tab = await openConsole(proxy.origin, cluster.genesis);
    for (const [route, kind] of [
      ['/fleet', 'agents'],
      [COVERAGE, 'agents'],
      ['/rules', 'scopes'],
    ]) {
      proxy.rewrite = ({ path, json }) =>
        path.startsWith(`/v1/subtrees/${kind}/acme`) ? json.rows.pop() : json?.proof?.lists?.splice(0);
      await tab.visit(route);
      await tab.shows('state_proof.root');
      // The subject's own proof still holds, and its rule names the scope.
      assert.ok(!(await tab.text()).includes(route === COVERAGE ? `${SCOPE}/` : SCOPE));
    }
  },

  async 'a kill switch shows with the rules that it suspends'() {
    const { cluster } = await fleet();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await cluster.ask('rule', 'suspend', '--scope', SCOPE, '--ttl', '1h', '--reason', 'false alarms');
    await tab.visitUntil('/rules', /A kill switch stands\./);
    await tab.shows(
      `The agents of path ${SCOPE} ignore automatic rules and deny lists until`,
      'false alarms',
    );
    assert.match(await row(tab, ATTACKER).innerText(), /suspended for acme\/pop/);
    assert.doesNotMatch(await row(tab, SOURCE).innerText(), /suspended/);
    await row(tab, ATTACKER).getByRole('link', { name: ATTACKER }).click();
    await tab.shows('2 suspended', 'The switch suspends 1 rule about this subject.');

    await tab.shows('A kill switch stands.', `A kill switch suspends the rule for path ${SCOPE}.`);
    await cluster.ask('rule', 'resume', '--scope', SCOPE);
    await tab.visitUntil(`/subject/ip/${ATTACKER}`, /^(?!.*kill switch).*is blocked for/s);
  },

  async 'a stopped agent turns silent, and both pages filter and are accessible'() {
    const { cluster, agents } = await fleet();
    await agents[STOPPED].kill();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visitUntil(COVERAGE, /1 enforcing.*1 (stale|unreachable)/s);
    await tab.shows('1 of 2 agents blocks it.');
    assert.match(
      await tab.page.locator('.coverage tbody tr').first().innerText(),
      /ams-1.*(stale|unreachable) since/s,
    );
    await expectAccessible(tab, 'coverage');
    await tab.visit('/');
    await tab.shows(new RegExp(`Agent ${SCOPE}/${STOPPED} is (stale|unreachable)`));
    assert.ok(!(await tab.text()).includes(RUNNING));
    await tab.visit('/fleet');
    await tab.shows(`site=${RUNNING}${MARKUP}`, 'The list of agents is proven complete for all tenants.');
    assert.match(await row(tab, SCOPE).first().innerText(), /ams-1\s+(stale|unreachable)/);
    assert.doesNotMatch(await tab.text(), /\b(undefined|null|NaN)\b|\[object/);
    await expectAccessible(tab, 'agents');
    await tab.page.getByLabel(FILTER).fill(`SITE=${STOPPED}`);
    await tab.page.keyboard.press('Enter');
    await tab.page.waitForURL(/filter=SITE/);
    await tab.page.reload();
    await tab.settled();
    assert.deepEqual(await tab.page.locator('[data-label=Agent] strong').allInnerTexts(), [
      `${SCOPE}/${STOPPED}`,
    ]);
    await tab.page.getByLabel('State').selectOption('healthy');
    await tab.shows('No agent matches.');

    const customer = '198.51.100.98';
    for (const verb of ['deny', 'lift'])
      await cluster.ask('rule', verb, customer, '--scope', SCOPE, '--reason', 'a mistake');
    await tab.visitUntil(`/subject/ip/${customer}`, /is not blocked.*ams-1.* may still block it/s);
  },

  async 'a dead source needs a person, and its detector is not alive despite recent events'() {
    const { cluster } = await fleet();
    const proxy = await startProxy(cluster.origin);
    proxy.rewrite = ({ json }) => json?.detectors?.forEach(({ activity }) => (activity.events = 207));
    const tab = await openConsole(proxy.origin, cluster.genesis);
    await tab.visit('/');
    await tab.page.getByRole('link', { name: /Source .*suricata is (stale|unreachable)/ }).click();
    await tab.shows(/1 source .*needs? attention/, 'Check the gateway');
    assert.equal(await row(tab, 'suricata').locator('[data-label=Filtered]').innerText(), '0');
    await tab.visit('/fleet/detectors');
    assert.match(await row(tab, '207').first().innerText(), /^sensor\s+(stale|unreachable)/);
  },

  async 'the page turns through 5,000 agents'() {
    const { cluster } = await fleet();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visit('/cluster');
    // The test multiplies one proven agent behind the verifier.
    await tab.page.evaluate(async () => {
      const { prototype } = (await import('/console/chain.js')).Chain;
      const { agents } = prototype;
      prototype.agents = async function multiplied(...question) {
        const result = await agents.apply(this, question);
        result.value.agents = Array.from({ length: 5000 }, (_, index) => ({
          ...result.value.agents.at(-1),
          path: `acme/host-${index}`,
        }));
        return result;
      };
    });
    await tab.page.getByRole('link', { name: 'Fleet' }).click();
    for (const name of ['Show all 5,000 agents', 'Next page'])
      await tab.page.getByRole('link', { name }).click();
    await tab.page.waitForURL(/fleet\/agents\?from=100$/);
    await tab.shows('101 to 200 of 5,000', 'acme/host-199');
    assert.equal(await tab.page.locator('tbody tr').count(), 100);
    await tab.page.getByLabel(FILTER).fill('host-4999');
    await tab.page.keyboard.press('Enter');
    await tab.shows('acme/host-4999');
    assert.equal(await tab.page.locator('tbody tr').count(), 1);

    await tab.page.evaluate((route) => (location.hash = route), COVERAGE);
    await tab.shows('These are the worst 10 of 5,000.');
    await tab.page.getByLabel('Find an agent').fill('host-4321');
    await tab.shows('acme/host-4321');
  },

  async 'a host that blocks alone is counted, and the way to unblock ends its rule'() {
    const { cluster } = await shared();
    const address = '198.51.100.77';
    const keys = '--key administrators/admin-1.key --key administrators/admin-2.key';
    const ticket = `agent ticket --scope acme/web --count 2 --ttl 1h --detect sshd --out web.ticket ${keys}`;
    await cluster.ask(...ticket.split(' '));
    for (const name of ['web-1', 'web-2']) {
      const enrol = `agent enrol web.ticket --keep-ticket --name ${name} --home ${name}/agent --gateway-home ${name}`;
      await cluster.ask(...enrol.split(' '));
    }

    const line = (pid) =>
      `${new Date().toISOString()} web-1 sshd[${pid}]: Failed password for root from ${address} port 4711 ssh2\n`;
    writeFileSync(join(cluster.directory, 'web-1/auth.log'), [1, 2, 3, 4, 5].map(line).join(''));
    writeFileSync(
      join(cluster.directory, 'web-1/gateway.toml'),
      'network = "cybermesh"\ntenant = "acme"\n[[source]]\npreset = "sshd"\nnumber = 1\nfile = "auth.log"\nbegin = "oldest"\n',
    );
    start('host', cluster.directory, ['gateway', '--host', 'web-1']);

    const tab = await openSession(await startConsole(cluster));
    await tab.visitUntil(`/subject/ip/${address}`, /is blocked on 1 of 2 hosts/);
    await tab.button('Unblock').first().click();
    await confirm(tab, 'our own scanner', 'done', 'is not blocked');
  },
};
