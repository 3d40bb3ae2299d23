// `cybermesh console` in front of a node that asks for client certificates.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { get } from 'node:https';
import { join } from 'node:path';
import { openTab } from '../support/browser.js';
import { ownCluster } from '../support/cluster.js';
import { start } from '../support/processes.js';
import { eventually } from '../support/wait.js';

const START_URL = /(http:\/\/[\d.:]+)\/(#genesis=([0-9a-f]{64})&token=([\w-]+))/;

/** Returns the status of node-1's answer to a client with these files of `client/`, or `refused`. */
function statusWith(cluster, files) {
  const tls = Object.entries(files).map(([option, name]) => [
    option,
    readFileSync(join(cluster.folder, 'client', name)),
  ]);
  return new Promise((resolve) => {
    const url = `${cluster.origin.replace('http:', 'https:')}/v1/status`;
    get(url, Object.fromEntries(tls), (response) => resolve(response.resume().statusCode)).on('error', () =>
      resolve('refused'),
    );
  });
}

export const tests = {
  async 'the overview of a node with client certificates needs the printed token'(t) {
    const cluster = await ownCluster(t, ...Array(4).fill(['--host', '127.0.0.1']).flat());
    assert.equal(await statusWith(cluster, { ca: 'ca.crt', cert: 'tls.crt', key: 'tls.key' }), 200);
    assert.ok([401, 'refused'].includes(await statusWith(cluster, { ca: 'ca.crt' })));

    const command = start('console', cluster.folder, ['console']);
    t.after(() => command.kill());
    await eventually(() => assert.match(command.output, new RegExp(`${START_URL.source}\\s`)));
    const [, origin, fragment, genesis, token] = command.output.match(START_URL);
    assert.equal(genesis, cluster.genesis);

    const status = async (headers) => (await fetch(`${origin}/v1/status`, { headers })).status;
    assert.equal(await status({ authorization: `Bearer ${token}` }), 200);
    assert.equal(await status({}), 401);
    assert.equal(await status({ authorization: `Bearer ${token.slice(0, -1)}` }), 401);

    const tab = await openTab(origin);
    await tab.load(fragment);
    await tab.shows('The cluster is healthy. Events are being decided.', '4 of 4');
    assert.ok(!tab.page.url().includes(token));
    assert.deepEqual(await tab.page.context().cookies(), []);

    const stream = tab.page.waitForResponse(/\/stream/);
    await tab.visit('/events');
    assert.equal((await stream).status(), 200);
    await cluster.ask('bench', '--rate', '5', '--seconds', '1').catch(() => {});
    await tab.shows('Anomaly.Load.v1');
  },
};
