// Runs the scenarios that the arguments name, one test after another. `scripts/console.sh` explains the settings.
//
// Every test also fails if one of its pages left the origin, broke the content security policy or threw an error.

import { test } from 'node:test';
import { closeBrowser, closeTabs } from './support/browser.js';
import { stopProcesses } from './support/processes.js';
import { closeProxies } from './support/proxy.js';

const chosen = [];
for (const scenario of process.argv.slice(2)) {
  const { tests } = await import(`./scenarios/${scenario}.js`);
  const named = Object.entries(tests).map(([name, body]) => [`${scenario}: ${name}`, body]);
  chosen.push(...named.filter(([name]) => name.includes(process.env.ONLY ?? '')));
}
if (chosen.length === 0) throw new Error('SCENARIOS and ONLY select no test');

let passed = 0;
try {
  for (const [name, body] of chosen) {
    await test(name, async (t) => {
      try {
        await body(t);
      } catch (error) {
        await closeTabs({ failed: name }).catch((violation) => t.diagnostic(violation.message));
        throw error;
      } finally {
        await closeTabs().finally(closeProxies);
      }
      passed += 1;
    });
  }
} finally {
  await closeBrowser();
  await stopProcesses();
}
console.log(`browser tests: ${passed} of ${chosen.length} tests passed`);
