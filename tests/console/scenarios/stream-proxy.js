// The nginx configuration and the page of docs/reference/api.md, as they are printed there.

import assert from 'node:assert/strict';
import { mkdtempSync, readFileSync, readdirSync, writeFileSync } from 'node:fs';
import { request } from 'node:http';
import { join } from 'node:path';
import { openTab } from '../support/browser.js';
import { freePorts, ownCluster } from '../support/cluster.js';
import { scratch, start } from '../support/processes.js';
import { eventually } from '../support/wait.js';

const GUIDE = readFileSync(new URL('../../../docs/reference/api.md', import.meta.url), 'utf8');
const UNPACKED = join(process.env.CYBERMESH_CACHE, 'enforcers/usr');

function block(language) {
  return GUIDE.split('### Streams in a web page')[1].split(`\`\`\`${language}\n`)[1].split('```')[0];
}

/** Registers the guide's viewer, and returns a function that starts nginx with the guide's files. */
async function configure(cluster, port) {
  const register = block('sh').trim().replaceAll('admin-', 'administrators/admin-');
  await cluster.ask(...register.split(' ').slice(1));

  const directory = mkdtempSync(join(scratch, 'nginx-'));
  const own = (name) => join(cluster.directory, name);
  const { nodes } = JSON.parse(readFileSync(own('endpoints.json'), 'utf8'));
  const site = block('nginx')
    .replace(/127\.0\.0\.1:74(\d)2/g, (_, index) => nodes[index].http)
    .replaceAll(':8080', `:${port}`)
    .replace('/var/www/dashboard', directory)
    .replace('/etc/nginx/cybermesh-ca.crt', own('dashboard/client/ca.crt'))
    .replace('TOKEN', readFileSync(own('dashboard/client.token'), 'utf8').trim());
  const temporary = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map(
    (name) => `${name}_temp_path ${name};`,
  );
  const http = `http { access_log off; types { text/html html; } ${temporary.join(' ')}\n${site}}`;
  writeFileSync(
    join(directory, 'nginx.conf'),
    `daemon off; master_process off; pid nginx.pid; error_log stderr; events {} ${http}`,
  );
  writeFileSync(
    join(directory, 'index.html'),
    `<!doctype html><link rel="icon" href="data:,">${block('html')}`,
  );

  const libraries = readdirSync(join(UNPACKED, 'lib')).map((name) => join(UNPACKED, 'lib', name));
  return async () => {
    const options = ['-e', 'stderr', '-p', directory, '-c', 'nginx.conf'];
    const nginx = start(
      'nginx',
      directory,
      options,
      { LD_LIBRARY_PATH: libraries.join(':') },
      join(UNPACKED, 'sbin/nginx'),
    );
    await eventually(async () => assert.equal(await statusOf(port, '/'), 200, nginx.output));
    return nginx;
  };
}

function statusOf(port, path, options = {}) {
  return new Promise((resolve) => {
    const sent = request({ host: '127.0.0.1', port, path, agent: false, ...options }, (response) => {
      resolve(response.statusCode);
      response.destroy();
    });
    sent.on('error', (error) => resolve(error.code)).end();
  });
}

export const tests = {
  async 'a page gets every event once across broken connections, and nothing else passes'(t) {
    const hosts = Array(4).fill(['--host', '127.0.0.1']).flat();
    const cluster = await ownCluster(t, ...hosts, { CYBERMESH_ACCESS__TOKEN_REPLACES_CERTIFICATE: 'true' });
    const port = await freePorts();
    const startNginx = await configure(cluster, port);
    let nginx = await startNginx();
    t.after(() => nginx.kill());

    const tab = await openTab(`http://127.0.0.1:${port}`);
    const opened = tab.page.waitForResponse(/stream/);
    await tab.page.goto(tab.base);
    assert.equal((await opened).status(), 200);
    assert.match((await opened).headers()['content-security-policy'], /sandbox/);

    const sent = [];
    const send = async (severity_id = 5) => {
      const address = `203.0.113.${sent.length + 1}`;
      await cluster.decide({ entity_value: address, severity_id });
      if (severity_id >= 4) sent.push(address);
    };
    const showsAll = () =>
      eventually(async () => assert.deepEqual(await tab.page.locator('li').allInnerTexts(), sent));
    await send(2);
    await send();
    await showsAll();

    await nginx.kill();
    await send();
    await send();
    const resumed = tab.page.waitForRequest(/stream/);
    nginx = await startNginx();
    assert.doesNotMatch((await resumed).url(), /after=/, 'the browser resumes by itself');
    await showsAll();

    // The new nginx has begun with its first node.
    await cluster.kill('node-1');
    await send();
    await showsAll();

    await tab.page.route(/stream/, (route) => route.fulfill({ status: 502 }), { times: 1 });
    const refused = tab.page.waitForResponse((response) => response.status() === 502);
    await nginx.kill();
    await refused;
    await send();
    nginx = await startNginx();
    await showsAll();

    const stream = '/v1/events/stream';
    for (const [path, options, status] of [
      [stream, {}, 200],
      ['/v1/decisions/stream', {}, 200],
      ['/v1/records/stream?topic=control.policy.v1', {}, 200],
      ['/v1/records/stream?topic=control.audit.v1', {}, 403],
      [`${stream}?tenant=globex`, {}, 403],
      [stream, { method: 'POST' }, 405],
      [stream, { headers: { origin: 'http://evil.example' } }, 403],
      [stream, { headers: { 'sec-fetch-site': 'same-site' } }, 403],
      [stream, { headers: { host: `rebound.evil.example:${port}` } }, 421],
      ['/v1/rules', {}, 404],
      [`${stream}%0a`, {}, 404],
      [`${stream}/../../rules`, {}, 404],
    ])
      assert.equal(await statusOf(port, path, options), status, `${path} ${JSON.stringify(options)}`);
  },
};
