// A page of `cybermesh console` keeps working when its first node doesn't, and nobody has to click.

import assert from 'node:assert/strict';
import { cpSync, mkdtempSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expectAccessible } from '../support/accessibility.js';
import { openSession, startConsole } from '../support/acting.js';
import { flip } from '../support/attack.js';
import { ownCluster } from '../support/cluster.js';
import { scratch } from '../support/processes.js';
import { startProxy } from '../support/proxy.js';
import { eventually, lazy } from '../support/wait.js';

const STOPPED = 'No node proves a recent state.';
const WRONG_CLOCK = "This computer's clock is wrong.";

const world = lazy(() => ownCluster({ after() {} }, '--operator'));

/** Each fault has the reason that the page gives, and the function that makes a node's proxy play it. */
const FAULTS = {
  down: [
    'it gave no valid answer',
    (proxy) => {
      proxy.isDown = true;
      proxy.breakStreams();
    },
  ],
  silent: [
    'it was too slow',
    (proxy) => {
      proxy.isMuted = true;
      proxy.rewrite = () => new Promise(() => {});
    },
  ],
  corrupting: [
    'it gave no valid answer',
    (proxy) => {
      proxy.isMuted = true;
      proxy.rewrite = (answer) => {
        if (!answer.json) flip(answer, 'body', 0.5);
        else if (answer.json.proof?.decision) flip(answer, 'proof.decision.certificate', 0.5);
      };
    },
  ],
  refusing: [
    'it refused a request',
    (proxy) => {
      proxy.isMuted = true;
      proxy.rewrite = (answer) => {
        answer.headers['content-type'] = 'application/problem+json';
        Object.assign(answer, { status: 403, json: { code: 'authz.deny.permission' } });
      };
    },
  ],
  stale: [
    'its state was out of date',
    async (proxy, cluster) => {
      const paths = [
        '/v1/blocks/newest?page_size=0&proof=true',
        '/v1/rules?newest=true&proof=true',
        '/v1/events',
      ];
      const frozen = new Map();
      for (const path of paths) frozen.set(path.split('?')[0], await cluster.get(path));
      const frozenAt = Date.now();
      proxy.isMuted = true;
      proxy.rewrite = (answer) => (answer.json = frozen.get(answer.path.split('?')[0]) ?? answer.json);
      await eventually(() => assert.ok(Date.now() - frozenAt > 15_000, 'the answers still count as current'));
    },
  ],
};

/** Starts a console that reaches the HTTP port of each node through its proxy. */
async function consoleBehindProxies(t, cluster, proxies) {
  const directory = mkdtempSync(join(scratch, 'client-'));
  cpSync(cluster.directory, directory, { recursive: true, filter: (path) => !/\/node-\d$/.test(path) });
  const endpoints = JSON.parse(readFileSync(join(directory, 'endpoints.json'), 'utf8'));
  for (const [index, node] of endpoints.nodes.entries())
    node.http = node.http.replace(/\d+$/, new URL(proxies[index].origin).port);
  writeFileSync(join(directory, 'endpoints.json'), JSON.stringify(endpoints));

  const local = await startConsole({ directory });
  t.after(local.kill);
  return local;
}

function startProxies({ directory }) {
  const { nodes } = JSON.parse(readFileSync(join(directory, 'endpoints.json'), 'utf8'));
  return Promise.all(nodes.map(({ http }) => startProxy(`http://${http.replace('http://', '')}`)));
}

function skipped(tab) {
  return tab.page.locator('#skipped').innerText();
}

async function follow(tab, name) {
  await tab.page.getByRole('navigation', { name: 'Pages' }).getByRole('link', { name }).click();
  await tab.settled(name.toLowerCase());
}

/** One tab has its stream on node-1 when the fault begins. Another console starts afterwards, with node-1 first. */
async function survives(t, fault, address) {
  const [reason, begin] = FAULTS[fault];
  const cluster = await world();
  const proxies = await startProxies(cluster);
  const [first] = proxies;
  // On a busy machine, node-1 may stall for a second, and lose its place too early.
  const live = await eventually(async () => {
    const tab = await openSession(await consoleBehindProxies(t, cluster, proxies), '/events?live=on');
    await eventually(() => assert.ok(proxies.some(({ streams }) => streams.size > 0)));
    assert.equal(first.streams.size, 1);
    return tab;
  });

  await begin(first, cluster);
  const title = `Attack beside a ${fault} node`;
  await cluster.send({ entity_value: address, title });
  await cluster.ask('rule', 'deny', address, '--reason', 'scans');

  const fresh = await openSession(await consoleBehindProxies(t, cluster, proxies), '/events');
  await fresh.shows(title);
  await follow(fresh, 'Rules');
  await fresh.shows(address);
  await fresh.proofs('verified').first().waitFor();
  await live.shows(title);

  for (const tab of [fresh, live]) {
    await eventually(async () =>
      assert.match(await skipped(tab), new RegExp(`^skipped node-1 at .*: ${reason}$`)),
    );
    assert.equal(await tab.page.locator('[data-code], [data-proof=failed], #notices > *').count(), 0);
  }
  await eventually(() => assert.equal(first.streams.size, 0));
}

export const tests = {
  ...Object.fromEntries(
    Object.keys(FAULTS).map((fault, index) => [
      `a search, a proof and a stream survive a first node that is ${fault}`,
      (t) => survives(t, fault, `44.1.0.${index + 1}`),
    ]),
  ),

  async 'a healthy read costs one node, and a refusal by all nodes skips none'(t) {
    const cluster = await world();
    // On a busy machine, even a healthy node may stall for a second.
    await eventually(async () => {
      const proxies = await startProxies(cluster);
      const tab = await openSession(await consoleBehindProxies(t, cluster, proxies), '/events');
      for (const name of ['Rules', 'Cluster']) await follow(tab, name);
      assert.deepEqual(
        proxies.map(({ requests }) => requests.length > 0),
        [true, false, false, false],
      );

      await tab.visit(`/event/${'0'.repeat(64)}`);
      await tab.shows('The node has no outcome for this event.');
      assert.equal(await skipped(tab), '');
    });
  },

  async 'a node that falls silent with all connections open is left'(t) {
    const cluster = await world();
    const proxies = await startProxies(cluster);
    const tab = await openSession(await consoleBehindProxies(t, cluster, proxies), '/rules');
    // A page reads the status first, and then starts more reads than it has connections for.
    proxies[0].rewrite = ({ path }) =>
      path === '/v1/status' || path.includes('/newest') || new Promise(() => {});
    await follow(tab, 'Now');
    await tab.shows(/skipped node-1 at .*: it was too slow/);
    assert.equal(await tab.page.locator('[data-code], #notices > *').count(), 0);
  },

  async 'the analyst can leave a node whose reports no proof contradicts'(t) {
    const cluster = await world();
    const proxies = await startProxies(cluster);
    proxies[0].rewrite = ({ path, json }) => {
      if (path === '/v1/health')
        json.checks.unshift({ check: 'disk', state: 'failed', seen: 'the disk is on fire' });
    };
    const tab = await openSession(await consoleBehindProxies(t, cluster, proxies));
    await tab.shows('The disk is on fire.');
    await tab.button('Try another node').click();
    await tab.shows('skipped node-1');
    await tab.settled();
    assert.doesNotMatch(await tab.text(), /on fire/);
  },

  async 'a wrong clock is named, and makes no answer look old'(t) {
    const cluster = await world();
    const local = await consoleBehindProxies(t, cluster, await startProxies(cluster));
    const tab = await openSession(local, '/rules');
    for (const [minutes, direction] of [
      [10, 'ahead of'],
      [-10, 'behind'],
    ]) {
      await tab.page.clock.setSystemTime(Date.now() + minutes * 60_000);
      await tab.visit('/cluster');
      await tab.shows(WRONG_CLOCK, `about 10 min ${direction} the nodes' clocks`, '4 of 4');
      assert.doesNotMatch(await tab.text(), /recent (state|decision)|time is ahead|skipped/);
    }
  },

  async 'a stopped chain shows the newest answer with its age'(t) {
    const cluster = await ownCluster(t, '--operator');
    const local = await startConsole(cluster);
    t.after(local.kill);
    await cluster.ask('rule', 'deny', '44.2.0.1', '--reason', 'scans');
    const tab = await openSession(local, '/rules');
    await tab.visitUntil('/rules', /44\.2\.0\.1/);

    await cluster.kill('node-1', 'node-2');
    await tab.visit('/cluster');
    await tab.shows(STOPPED, /The newest is from .* UTC, \d+ s ago/);
    await follow(tab, 'Rules');
    await tab.shows(STOPPED, '44.2.0.1', /Proven\s+\d+ s ago/);
    assert.ok(!(await tab.text()).includes(WRONG_CLOCK));
    await expectAccessible(tab, 'a stopped chain');
  },
};
