// Every page shows its data, is accessible, and shows hostile text as text.

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expectAccessible } from '../support/accessibility.js';
import { openConsole } from '../support/browser.js';
import { ownCluster } from '../support/cluster.js';
import { run, scratch } from '../support/processes.js';
import { startProxy } from '../support/proxy.js';
import { ATTACKER, BYSTANDER, CASE, DENIED, REASON, TYPE, routes, shared } from '../support/shared.js';
import { eventually } from '../support/wait.js';

const MARKUP = '<img src=x onerror=alert(1)>';

const POLICY = `policy:
  name: ssh
  version: 1.0.0
  tenant: acme
  rules:
    - {name: guessing, condition: event.labels.service == "ssh", action: block, for: 1h}
    - {name: pii, condition: event.labels.service == "crm", action: reject, message: No <b>personal</b> data}
`;

const COMPLETE = 'The list of rules is proven complete for all tenants.';

/** The texts that each page must show. */
const CONTENT = {
  now: [
    /^\d+ rules are active\.$/m,
    /needs? you/,
    'New blocks',
    'Top attacks',
    'Top targets',
    new RegExp(`${ATTACKER}\\s+severe\\s+blocked`),
    'Reported by the node',
  ],
  live: [BYSTANDER, 'edge-1', /Live events: \d+ received since/, 'Reported by the node'],
  event: [
    TYPE,
    ATTACKER,
    '412 failed logins',
    'edge-1',
    /signed/i,
    /ordered/i,
    /applied/i,
    /certified/i,
    /^Outbound records$/m,
    'put the event into a batch',
    'the file that cybermesh proof save --page writes',
    /This finding weighs [\d.]+ % in the score of/,
    'rests on this event',
  ],
  subject: [
    `ip ${ATTACKER} is blocked for`,
    'The rule was made',
    'edge-1',
    'edge-2',
    'acme',
    /^Evidence$/m,
    /^Newest events$/m,
    /^History$/m,
    COMPLETE,
  ],
  case: [CASE, TYPE, ATTACKER, 'edge-2'],
  block: [TYPE, ATTACKER, 'edge-1'],
  rules: [ATTACKER, DENIED, REASON, COMPLETE],
};

function pageTest(name) {
  return async () => {
    const { cluster, event } = await shared();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    if (name === 'live') await cluster.send({ entity_value: BYSTANDER, severity_id: 2, confidence_bp: 100 });
    await tab.visit(routes(event)[name]);
    await tab.settled(['live', 'case'].includes(name) ? 'events' : name);
    if (name === 'event') await tab.unfoldProof();
    await tab.shows(...CONTENT[name]);
    assert.match(await tab.heading(), /\S+ \S+/);
    assert.doesNotMatch(await tab.text(), /\b(undefined|null|NaN)\b|\[object/);
    assert.equal(await tab.proofs('failed').count(), 0);
    assert.equal((await tab.text()).split('a lying node can serve lying pages').length - 1, 1);
    assert.doesNotMatch(
      await tab.text(),
      /(?<![\d:])\d\d:\d\d(:[\d.]+)?(?![\d:.]| UTC)/,
      'each time has its zone',
    );
    await expectAccessible(tab, name);
  };
}

export const tests = {
  ...Object.fromEntries(
    Object.keys(CONTENT).map((name) => [`${name} shows its data and is accessible`, pageTest(name)]),
  ),

  async 'each page has one badge'() {
    const { cluster, event } = await shared();
    await cluster.send({ type: 'Policy.Proposed.v1', entity_value: '192.0.2.99' }, 'detector');
    const tab = await openConsole(cluster.origin, cluster.genesis);
    for (const [name, route] of Object.entries(routes(event))) {
      await tab.visit(route);
      const badges = await tab.page.locator('#page .badge:visible').allInnerTexts();
      assert.equal(badges.length, 1, `${name}: ${badges}`);
    }
  },

  async 'an event names its outbound records'() {
    const { cluster, event } = await shared();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await eventually(async () => {
      await tab.visit(`/event/${event.id}`);
      await tab.unfoldProof();
      assert.match(await tab.text(), /^Outbound records$/m);
    });
    assert.deepEqual(await tab.page.locator('h1 code').allInnerTexts(), [TYPE, `ip ${ATTACKER}`]);
  },

  async 'the score has a forecast and weights, and keeps the strongest finding of each producer'() {
    const { cluster } = await shared();
    for (const confidence_bp of [9000, 3000])
      await cluster.send({ entity_value: '192.0.2.45', confidence_bp, title: `Confidence ${confidence_bp}` });
    await cluster.send({ entity_value: '192.0.2.45', severity_id: 2, title: 'A weak finding' }, 'edge-2');
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visit(`/subject/ip/${ATTACKER}`);
    assert.match(
      await tab.heading(),
      /^ip 203\.0\.113\.66 is blocked for tenant acme until .* UTC, because policy .* matched 2 events\.$/,
    );
    await tab.shows(/The score is [\d.]+\s?%, and 2 producers count\. The weight of a finding halves every/);
    assert.match(
      await tab.page.locator('.chart .curve.dashed').getAttribute('d'),
      /^M[\d.]+ .*L(99\.\d+|100) /,
    );
    assert.match(
      await tab.page.locator('td[data-label="Weight now"]').first().innerText(),
      /^[1-9][\d.]*\s?%$/,
    );
    await tab.visit('/subject/ip/192.0.2.45');
    await tab.shows('1 producer counts.', 'too weak for its producer to count');
    assert.deepEqual(await tab.page.locator('td[data-label=Finding]').allInnerTexts(), [
      'Confidence 9000',
      'A weak finding',
    ]);
  },

  async 'the conclusion names every tenant that blocks a subject, and a tenant proves only its own rules'(t) {
    const cluster = await ownCluster(t, '--operator');
    const keys = ['--key', 'administrators/admin-1.key', '--key', 'administrators/admin-2.key'];
    await cluster.ask('auth', 'register', 'viewer', '--role', 'viewer', '--tenant', 'globex', ...keys);
    await cluster.ask('key', 'create', 'theirs.key', '--role', 'producer', '--open-keys');
    const terms = ['--tenant', 'globex', '--owner', 'theirs', '--type', 'Rule.*'];
    await cluster.ask('key', 'register', 'theirs.key.pub', ...terms, ...keys);
    await cluster.ask('rule', 'deny', DENIED, '--reason', REASON, '--key', 'theirs.key');
    await cluster.ask('rule', 'deny', DENIED, '--reason', REASON);
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await eventually(async () => assert.equal((await cluster.get('/v1/rules')).rules.length, 2));
    await tab.visit(`/subject/ip/${DENIED}`);
    await tab.concludes(`ip ${DENIED} is blocked for tenants acme and globex because each has its own rule.`);

    const proxy = await startProxy(cluster.origin, {
      authorization: `Bearer ${readFileSync(join(cluster.directory, 'viewer/client.token'), 'utf8').trim()}`,
    });
    const viewer = await openConsole(proxy.origin, cluster.genesis);
    await viewer.visit('/rules');
    await viewer.shows(
      '1 rule is active.',
      'proven complete for tenant globex. It leaves out the rules of other tenants.',
    );
    assert.ok(!proxy.requests.some(({ path }) => path.includes('acme')));
  },

  async 'a rule and a rejected event name their policy'(t) {
    const cluster = await ownCluster(t);
    writeFileSync(join(cluster.directory, 'ssh.yaml'), POLICY);
    await cluster.ask(
      'policy',
      'add',
      'ssh.yaml',
      '--key',
      'administrators/admin-1.key',
      '--key',
      'administrators/admin-2.key',
    );
    const fired = await cluster.send({ entity_value: DENIED, title: MARKUP, labels: { service: 'ssh' } });
    const denied = await cluster.send(
      { entity_value: DENIED, labels: { service: 'crm' } },
      'edge-1',
      'policy.denied',
    );
    const cause = 'policy acme/ssh revision 1, clause guessing: 1 event, offence 1';
    const tab = await openConsole(cluster.origin, cluster.genesis);
    for (const [route, text] of [
      ['/rules', cause],
      ['/rules', MARKUP],
      ['/rules', 'The names of attacks are reported by the node.'],
      [`/subject/ip/${DENIED}`, `because policy acme/ssh matched ${MARKUP}.`],
      [`/event/${fired.id}`, `The cause is ${cause}.`],
      [`/event/${denied.id}`, 'Rejected by policy acme/ssh revision 1, clause pii: No <b>personal</b> data'],
    ]) {
      await tab.visit(route);
      if (route.startsWith('/event/')) await tab.unfoldProof();
      await tab.shows(text);
    }
  },

  async 'a subject that a path cannot carry gets an explanation'() {
    const { cluster } = await shared();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    for (const value of ['.', '..']) {
      await tab.visit(`/subject/user/${value}`);
      await tab.concludes('The console cannot look up this subject.');
    }
  },

  async 'dev prints a start URL, and every page has the policy'() {
    const { cluster } = await shared();
    assert.match(cluster.printed, /console +http:\S+\s+code +\S+/);
    const policy =
      "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; style-src 'self'; connect-src 'self'; base-uri 'none'; " +
      "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types worker";
    assert.equal((await fetch(cluster.origin)).headers.get('content-security-policy'), policy);
  },

  async 'the tests notice a request that the policy blocks'() {
    const { cluster } = await shared();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visit('/cluster');
    await tab.page.evaluate(() => fetch('http://127.0.0.1:1/').catch(() => {}));
    await eventually(() => assert.match(tab.violations.join(), /policy: connect-src/));
    tab.violations.length = 0;
  },

  async 'the search field takes an address, host, user, case, event, height or title'() {
    const { cluster, event } = await shared();
    await cluster.send({ entity_kind: 'host', entity_value: 'mail.evil.example' });
    await cluster.send({ entity_kind: 'user', entity_value: 'mallory', title: 'Shellshock attempt' });
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visit('/cluster');
    for (const [query, name, text] of [
      [ATTACKER, 'subject', `ip ${ATTACKER} is blocked`],
      [event.id, 'event', '412 failed logins'],
      ['mail.evil.example', 'subject', 'host mail.evil.example'],
      [CASE, 'events', TYPE],
      [`${ATTACKER}:443`, 'subject', `ip ${ATTACKER} is blocked`],
      ['[2001:db8::7]:443', 'subject', 'ip 2001:db8::7 is not blocked because'],
      ['203[.]0[.]113[.]66', 'subject', `ip ${ATTACKER} is blocked`],
      ['hxxps://mail.evil[.]example:8443/a', 'subject', 'host mail.evil.example is'],
      [BYSTANDER, 'subject', `ip ${BYSTANDER} is not blocked`],
      ['shellshock', 'events', 'Shellshock attempt'],
      ['mallory', 'subject', 'user mallory'],
      [String(event.height), 'block', TYPE],
    ]) {
      const before = tab.page.url();
      await tab.page.keyboard.press('/');
      await tab.page.keyboard.type(query);
      await tab.page.keyboard.press('Enter');
      // The page before may have the expected text too, and until it goes, the field keeps the next `/`.
      await tab.page.waitForURL((url) => url.href !== before);
      await tab.page.locator('#query:not(:focus)').waitFor();
      await tab.settled(name);
      await tab.shows(text);
    }
  },

  async 'one changed bit makes the check of an event fail'() {
    const { cluster, event } = await shared();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visit(`/event/${event.id}`);
    await tab.unfoldProof();
    await tab.proofs('verified').first().waitFor();
    assert.equal(await tab.proofs('failed').count(), 0);
    assert.ok(await tab.button('Check the original').isDisabled());
    await tab.button('Change one bit and check again').click();
    await tab.shows(await tab.proofs('failed').first().getAttribute('data-code'));
    await expectAccessible(tab, 'event with a changed bit');
    await tab.button('Check the original').click();
    await tab.shows('The original is verified.');
  },

  async 'the command line verifies the saved receipt'() {
    const { cluster, event } = await shared();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    await tab.visit(`/event/${event.id}`);
    await tab.unfoldProof();
    const download = tab.page.waitForEvent('download');
    await tab.page.getByRole('link', { name: 'Save the receipt' }).click();
    const file = join(scratch, 'saved.cmr');
    await (await download).saveAs(file);
    assert.ok(
      (
        await run(scratch, '--output', 'json', 'proof', 'verify', file, '--genesis', cluster.genesis)
      ).includes(event.id),
    );
  },

  async 'markup in every free text appears as text'() {
    const { cluster } = await shared();
    const tab = await openConsole(cluster.origin, cluster.genesis);
    const marked = (field) => `${field}${MARKUP}`;
    async function expectText(...fields) {
      await tab.shows(...fields.map(marked));
      assert.equal(await tab.page.locator('img, [onerror]').count(), 0);
    }
    await tab.visit('/events?live=on');
    const trace = Object.fromEntries(
      ['correlation_id', 'user', 'tenant_user', 'device'].map((field) => [field, marked(field)]),
    );
    const event = await cluster.send({
      entity_kind: 'process',
      entity_value: marked('subject'),
      resource: marked('urn:'),
      device_id: marked('device_id'),
      title: marked('title'),
      labels: { service: marked('label'), target: marked('target'), status: marked('status') },
      content_type: marked('text/'),
      payload_text: marked('payload'),
      trace: { ...trace, traceparent: marked('traceparent').padEnd(55, '0') },
    });
    await expectText('subject');
    await cluster.ask('rule', 'deny', marked('subject'), '--kind', 'process', '--reason', marked('reason'));
    for (const [route, ...fields] of [
      [
        `/event/${event.id}`,
        'subject',
        'correlation_id',
        'payload',
        'urn:',
        'user',
        'tenant_user',
        'device',
        'device_id',
        'title',
        'label',
        'traceparent',
        'text/',
      ],
      [`/subject/process/${encodeURIComponent(marked('subject'))}`, 'subject', 'title', 'reason'],
      [
        `/events?correlation_id=${encodeURIComponent(marked('correlation_id'))}`,
        'correlation_id',
        'subject',
        'urn:',
        'status',
      ],
      [`/block/${event.height}`, 'subject'],
      ['/rules', 'subject', 'reason'],
      ['/', 'title', 'target'],
    ]) {
      await tab.visit(route);
      await expectText(...fields);
    }
    await tab.load('verify.html');
    await tab.page.getByRole('textbox', { name: 'Genesis hash' }).fill(cluster.genesis);
    await tab.page
      .locator('input[type=file]')
      .setInputFiles({ name: marked('file'), mimeType: 'text/html', buffer: readFileSync(event.receipt) });
    await expectText('subject', 'file');
  },
};
