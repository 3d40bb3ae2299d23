// Makes the README's picture: the start page's alert goes through the gateway, and Chromium shows the blocked address.
//
//   . scripts/env.sh && PROGRAM=$CYBERMESH_BUILD/target/debug/cybermesh node tests/console/picture.js
//
// `make test ONLY=console::types` installs the browser and builds the program.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { fileURLToPath } from 'node:url';
import { closeBrowser, closeTabs, openConsole } from './support/browser.js';
import { devCluster } from './support/cluster.js';
import { start, stopProcesses } from './support/processes.js';
import { eventually } from './support/wait.js';

const ATTACKER = '203.0.113.66';
const PICTURE = fileURLToPath(new URL('../../docs/pictures/console.png', import.meta.url));
const [appendAlert] = readFileSync(new URL('../../docs/start.md', import.meta.url), 'utf8').match(
  /^echo .*>>eve\.json$/m,
);

try {
  const cluster = await devCluster();
  const gateway = start('gateway', cluster.folder, [
    'gateway',
    '--suricata',
    'eve.json',
    '--home-network',
    '192.168.0.0/16',
  ]);
  await eventually(() => assert.match(gateway.output, /gateway_following/));
  execFileSync('sh', ['-c', appendAlert], { cwd: cluster.folder });
  await eventually(async () => assert.equal((await cluster.get('/v1/rules')).rules.length, 1));

  const tab = await openConsole(cluster.origin, cluster.genesis);
  await tab.page.setViewportSize({ width: 1100, height: 748 });
  await tab.visit(`/subject/ip/${ATTACKER}`);
  await tab.shows(`ip ${ATTACKER} is blocked`, 'suricata', 'ET EXPLOIT Log4j attempt', 'logged in as');
  await tab.page.screenshot({ path: PICTURE });
  await closeTabs();
} finally {
  await closeBrowser();
  await stopProcesses();
}
