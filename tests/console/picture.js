// Makes the README's picture: invented alerts go through the gateway for two minutes, and Chromium shows the page Now.
//
//   . scripts/env.sh && BINARY=$PWD/target/debug/cybermesh node tests/console/picture.js
//
// `make test ONLY=console::types` installs the browser and builds the binary. The script also needs `pngquant`.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { appendFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import { openSession, startConsole } from './support/acting.js';
import { closeBrowser, closeTabs } from './support/browser.js';
import { devCluster } from './support/cluster.js';
import { start, stopProcesses } from './support/processes.js';
import { eventually } from './support/wait.js';

const PICTURE = fileURLToPath(new URL('../../docs/pictures/console.png', import.meta.url));
const PICTURE_BYTES_MAX = 100_000;
const ROUNDS = 60;
const ROUND_MS = 2000;
/** The title, Suricata's severity, the attacker and the last number of the target. */
const ATTACKS = [
  ['SSH brute force', 1, '198.51.100.23', 22],
  ['Log4j exploit attempt', 1, '203.0.113.66', 5],
  ['Port scan', 3, '192.0.2.140', 5],
  ['SQL injection in a login form', 1, '203.0.113.9', 80],
  ['Path traversal to /etc/passwd', 1, '198.51.100.201', 81],
  ['Shellshock attempt', 1, '192.0.2.77', 14],
];

/** The policy only proposes a rule against a server that a host of the home network has called. */
const MALWARE_CALL = {
  timestamp: new Date(),
  event_type: 'alert',
  src_ip: '192.168.0.31',
  dest_ip: '198.51.100.88',
  proto: 'TCP',
  app_proto: 'http',
  http: { status: 200 },
  alert: { signature: 'Malware calls its server', severity: 1, category: 'A Network Trojan was detected' },
};

/** Returns the alerts of one round. The attacks begin one after another, and swell twice. */
function alerts(round) {
  const count = Math.round(3 + 9 * Math.sin(round / 10) ** 4 + (round % 3));
  return Array.from({ length: count }, (_, index) => {
    const [signature, severity, attacker, target] = ATTACKS[(index + round) % Math.ceil((round + 1) / 10)];
    const record = {
      timestamp: new Date(),
      event_type: 'alert',
      src_ip: index % 4 === 3 ? `203.0.113.${100 + ((round * 3 + index) % 150)}` : attacker,
      dest_ip: `192.168.0.${target}`,
      proto: 'TCP',
      app_proto: 'http',
      http: { status: 404 },
      alert: { signature, severity, category: 'Attempted Administrator Privilege Gain' },
    };
    return `${JSON.stringify(record)}\n`;
  });
}

try {
  const cluster = await devCluster();
  const gateway = start('gateway', cluster.directory, [
    'gateway',
    '--suricata',
    'eve.json',
    '--home-network',
    '192.168.0.0/16',
  ]);
  await eventually(() => assert.match(gateway.output, /gateway_following/));
  // Without an agent, the page would warn that no host enforces the rules.
  start('agent', cluster.directory, ['agent', '--file', 'blocked.txt', '--format', 'plain']);
  const viewport = { width: 1180, height: 910 };
  const tab = await openSession(await startConsole(cluster), '/block/1', { viewport });
  appendFileSync(join(cluster.directory, 'eve.json'), `${JSON.stringify(MALWARE_CALL)}\n`);
  for (let round = 0; round < ROUNDS; round += 1) {
    appendFileSync(join(cluster.directory, 'eve.json'), alerts(round).join(''));
    await delay(ROUND_MS);
  }

  await tab.page.evaluate(() => (location.hash = '/?since=2m'));
  await tab.settled('now');
  await tab.page.evaluate(() => document.activeElement.blur());
  await tab.shows('Log4j', 'blocked', '192.168.0.5');
  const picture = execFileSync('pngquant', ['--nofs', '-'], { input: await tab.page.screenshot() });
  assert.ok(picture.length <= PICTURE_BYTES_MAX);
  writeFileSync(PICTURE, picture);
  await closeTabs();
} finally {
  await closeBrowser();
  await stopProcesses();
}
