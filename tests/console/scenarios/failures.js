// The pages Now and Cluster follow the loss and the return of validators, without a reload.

import assert from 'node:assert/strict';
import { expectAccessible } from '../support/accessibility.js';
import { openConsole, openTab } from '../support/browser.js';
import { ownCluster } from '../support/cluster.js';

const CALM = 'Nothing needs you.';
const HEALTHY = 'The cluster is healthy.';
const NO_QUORUM = 'No quorum: nothing is being decided.';

export const tests = {
  async 'both pages name a killed node, the lost quorum and the recovery'(t) {
    const cluster = await ownCluster(t);
    const now = await openTab(cluster.origin);
    const details = await openConsole(cluster.origin, cluster.genesis);
    await details.visit('/cluster');
    async function after(action, summary, conclusion, ...texts) {
      const begin = Date.now();
      await action();
      await now.shows(summary);
      t.diagnostic(`"${summary}" after ${((Date.now() - begin) / 1000).toFixed(1)} s`);
      await details.concludes(conclusion);
      await details.shows(...texts);
    }

    await after(() => now.load(`#genesis=${cluster.genesis}`), CALM, HEALTHY, '4 of 4');
    assert.doesNotMatch(await now.text(), /missing/);

    await after(
      () => cluster.kill('node-3'),
      /^node-3 is missing\./m,
      'Working, but one more failure stops decisions.',
      '3 of 4 validators are online',
      'node-3 is missing',
      'behind, or silent',
      'cybermesh node doctor',
    );
    await cluster.send({ entity_value: '192.0.2.1' });

    await after(
      () => cluster.kill('node-4'),
      `node-3 and node-4 are missing. ${NO_QUORUM}`,
      NO_QUORUM,
      '2 of 4 validators are online',
      'node-3 and node-4 are missing',
    );
    await expectAccessible(now, 'now without a quorum');
    await expectAccessible(details, 'cluster without a quorum');

    await after(() => cluster.start('node-3', 'node-4'), CALM, HEALTHY, '4 of 4');
    await cluster.send({ entity_value: '192.0.2.2' });
  },
};
