// The overview follows the loss and the return of validators, without a reload.

import assert from 'node:assert/strict';
import { expectAccessible } from '../support/accessibility.js';
import { openConsole, openTab } from '../support/browser.js';
import { ownCluster } from '../support/cluster.js';

const HEALTHY = 'The cluster is healthy. Events are being decided.';

export const tests = {
  async 'the overview names a killed node, the lost quorum and the recovery'(t) {
    const cluster = await ownCluster(t);
    const tab = await openTab(cluster.origin);
    async function after(change, action, sentence, ...texts) {
      const begin = Date.now();
      await action();
      await tab.concludes(sentence === HEALTHY ? 'No rule is in force.' : sentence);
      await tab.shows(sentence, ...texts);
      t.diagnostic(`${change}: "${sentence}" after ${((Date.now() - begin) / 1000).toFixed(1)} s`);
    }

    await after('start', () => tab.load(`#genesis=${cluster.genesis}`), HEALTHY, '4 of 4');
    assert.doesNotMatch(await tab.text(), /is missing/);
    await after(
      'one killed',
      () => cluster.kill('node-3'),
      'Working, but one more failure stops decisions.',
      '3 of 4',
      'node-3 is missing',
      'cybermesh node doctor',
    );
    assert.doesNotMatch(await tab.text(), /node-4 is missing/);
    await tab.shows('The node has no recent heartbeat of node-3.');
    const other = await openConsole(cluster.origin, cluster.genesis);
    await other.visit('/validators');
    await other.concludes('3 of 4 validators are online; 3 are needed.');
    await other.shows('behind, or silent');
    await cluster.send({ entity_value: '192.0.2.1' });
    await after(
      'two killed',
      () => cluster.kill('node-4'),
      'No quorum: nothing is being decided.',
      '2 of 4',
      'node-3 is missing',
      'node-4 is missing',
    );
    await expectAccessible(tab, 'overview without a quorum');
    await other.visit('/validators');
    await other.concludes('No quorum: 2 of 4 validators are online; 3 are needed.');
    await other.visit('/health');
    await other.shows('node-4 is missing', 'cybermesh node doctor');
    assert.doesNotMatch(await other.text(), /unknown command/);
    await after('both back', () => cluster.start('node-3', 'node-4'), HEALTHY, '4 of 4');
    await cluster.send({ entity_value: '192.0.2.2' });
  },
};
