// The page of live events: filters, Pause, one stream for each visible tab, and memory under load.

import assert from 'node:assert/strict';
import { openConsole } from '../support/browser.js';
import { start } from '../support/processes.js';
import { startProxy } from '../support/proxy.js';
import { shared } from '../support/shared.js';
import { TIMEOUT_MS, eventually } from '../support/wait.js';

const MINUTES = process.env.FULL === '1' ? 10 : 0.5;
const EVENTS_PER_S = 200;
const ROWS_MAX = 200;
/** A short run takes its first measurement while the browser still compiles, so it allows more. */
const HEAP_GROWTH_MAX = MINUTES > 1 ? 1.2 : 1.5;

/** Opens the live page through a proxy, and waits for its stream. */
async function openLive(query = '') {
  const { cluster } = await shared();
  const proxy = await startProxy(cluster.origin);
  const tab = await openConsole(proxy.origin, cluster.genesis);
  await tab.visit(`/events?live=on&${query}`);
  await eventually(() => assert.equal(proxy.streams.size, 1));
  return { cluster, proxy, tab, rows: tab.main.locator('tbody tr:has(a)') };
}

/** Headless Chromium never hides a tab, so this function sets the state that the page reads. */
function setHidden(tab, hidden) {
  return tab.page.evaluate((hidden) => {
    Object.defineProperty(document, 'hidden', { value: hidden, configurable: true });
    Object.defineProperty(document, 'visibilityState', {
      value: hidden ? 'hidden' : 'visible',
      configurable: true,
    });
    document.dispatchEvent(new Event('visibilitychange', { bubbles: true }));
  }, hidden);
}

/** Returns the message about `event` in a stream. */
async function messageAbout(cluster, event, query) {
  const response = await fetch(
    `${cluster.origin}/v1/events/stream?after=${event.height - 1}-4294967295${query}`,
  );
  let text = '';
  for await (const chunk of response.body.pipeThrough(new TextDecoderStream())) {
    text += chunk;
    const message = text
      .split('\n\n')
      .slice(0, -1)
      .find((one) => one.includes(event.id));
    if (message) return message;
  }
  assert.fail(`the stream ended without the event: ${text}`);
}

export const tests = {
  async 'proof=false shortens a message, which has no signature of the producer either way'(t) {
    const { cluster, event } = await shared();
    const [full, brief] = [
      await messageAbout(cluster, event, ''),
      await messageAbout(cluster, event, '&proof=false'),
    ];
    t.diagnostic(
      `message: ${full.length} bytes, ${brief.length} with proof=false (${Math.round((100 * brief.length) / full.length)} %)`,
    );
    assert.ok(brief.length < full.length);
    assert.ok(full.length - brief.length < 2420, 'the smallest ML-DSA signature would not fit');
  },

  async 'the server filters by severity, type, subject, case, title and target'() {
    const wanted = {
      type: 'Anomaly.Wanted.v1',
      entity_value: '192.0.2.81',
      severity_id: 4,
      title: 'A wanted event',
      labels: { target: 'web-1' },
      trace: { correlation_id: 'wanted' },
    };
    const filters = {
      severity: '4',
      type: wanted.type,
      subject: '192.0.2.81',
      correlation_id: 'wanted',
      title: 'WANTED',
    };
    const opened = [];
    for (const [name, value] of Object.entries(filters)) {
      const live = await openLive(new URLSearchParams({ [name]: value }));
      const asked = new URL([...live.proxy.streams][0].path, live.proxy.origin).searchParams;
      assert.deepEqual([asked.get(name), asked.get('proof')], [value, 'false']);
      opened.push(live);
    }
    opened.push(await openLive('target=web-1'));
    const all = await openLive();
    await all.cluster.send({ entity_value: '192.0.2.80', severity_id: 2 });
    const { id } = await all.cluster.send(wanted);
    await all.tab.shows('192.0.2.80', '192.0.2.81');
    assert.match(await all.rows.first().innerText(), /192\.0\.2\.81/, 'the newest event is first');
    for (const { tab } of opened) {
      await tab.main.locator(`a[href*="${id}"]`).first().waitFor();
      assert.ok(!(await tab.text()).includes('192.0.2.80'));
    }
  },

  async 'repeated events fold into one row, which links to the newest'() {
    const { cluster, tab, rows } = await openLive('subject=192.0.2.83');
    const repeated = { entity_value: '192.0.2.83', title: 'Failed login', severity_id: 2 };
    await cluster.send(repeated);
    await cluster.send(repeated, 'edge-2');
    const { id } = await cluster.send(repeated);
    await eventually(async () =>
      assert.match(await rows.first().innerText(), /edge-1.*(ago|just now).*2 times/s),
    );
    assert.equal(await rows.count(), 2);
    assert.equal(
      await rows.first().getByRole('link', { name: 'Failed login' }).getAttribute('href'),
      `#/event/${id}`,
    );
    await tab.page.getByRole('link', { name: '2 times' }).click();
    await tab.shows('2 events match');
    assert.equal(await tab.page.getByRole('link', { name: 'Failed login', exact: true }).count(), 2);
  },

  async 'the form sets a filter'() {
    const { proxy, tab } = await openLive();
    await tab.page.getByLabel('Subject').fill('192.0.2.85');
    await tab.button('Filter').click();
    await eventually(() =>
      assert.deepEqual(
        [...proxy.streams].map(({ path }) => path.includes('kind=ip&subject=192.0.2.85')),
        [true],
      ),
    );
  },

  async 'Pause keeps the rows and counts the events that arrive'() {
    const { cluster, tab } = await openLive();
    await cluster.send({ entity_value: '192.0.2.90' });
    await tab.shows('192.0.2.90');
    await tab.button('Pause').click();
    for (const last of [91, 92, 93]) await cluster.send({ entity_value: `192.0.2.${last}` });
    await tab.shows(/\b3 new events/);
    assert.doesNotMatch(await tab.text(), /192\.0\.2\.9[123]/);
    await tab.button('Resume').click();
    await tab.shows('192.0.2.90', '192.0.2.91', '192.0.2.93');
  },

  async 'a hidden tab and another page close the stream'() {
    const { cluster, proxy, tab } = await openLive();
    await setHidden(tab, true);
    await eventually(() => assert.equal(proxy.streams.size, 0));
    await setHidden(tab, false);
    await eventually(() => assert.equal(proxy.streams.size, 1));
    await cluster.send({ entity_value: '192.0.2.95' });
    await tab.shows('192.0.2.95');
    await tab.page.getByRole('link', { name: 'Rules', exact: true }).click();
    await eventually(() => assert.equal(proxy.streams.size, 0));
  },

  async [`the heap stays level for ${MINUTES} minutes at ${EVENTS_PER_S} events/s`](t) {
    const { cluster, proxy, tab, rows } = await openLive();
    const seconds = Math.round(MINUTES * 60);
    const devtools = await tab.page.context().newCDPSession(tab.page);
    const earlySeconds = Math.min(60, seconds / 3);
    // Both measurements follow the same calls, because Playwright's own scripts also grow the heap.
    async function measure() {
      await eventually(async () => assert.equal(await rows.count(), ROWS_MAX));
      await rows.first().innerText();
      await devtools.send('HeapProfiler.collectGarbage');
      const { usedSize } = await devtools.send('Runtime.getHeapUsage');
      const { nodes } = await devtools.send('Memory.getDOMCounters');
      return { bytes: usedSize, nodes };
    }
    const limitMs = TIMEOUT_MS + seconds * 3000;
    const received = (count) =>
      eventually(
        () => assert.ok(proxy.loadEvents >= count, `${proxy.loadEvents} of ${count} events\n${bench.output}`),
        limitMs,
      );

    const counted = async () =>
      Number((await tab.heading()).match(/^Live events: ([\d,]+) received since /)[1].replaceAll(',', ''));
    // This event follows the recent ones, with which the list begins.
    await cluster.send({ entity_value: '192.0.2.98' });
    await tab.shows('192.0.2.98');
    const before = await counted();

    const bench = start('bench', cluster.directory, [
      'bench',
      '--rate',
      `${EVENTS_PER_S}`,
      '--seconds',
      `${seconds}`,
      '--payload',
      '64',
    ]);
    t.after(() => bench.kill());
    await received(1);
    const firstMs = Date.now();
    await received(earlySeconds * EVENTS_PER_S);
    const early = await measure();
    await bench.exited;
    // The last event shows that the page has kept up.
    await cluster.send({ entity_value: '192.0.2.99' });
    await eventually(async () => assert.match(await rows.first().innerText(), /192\.0\.2\.99/), limitMs);
    const rate = proxy.loadEvents / ((Date.now() - firstMs) / 1000);
    const late = await measure();

    t.diagnostic(`load: ${proxy.loadEvents} events, received at ${rate.toFixed(0)} events/s`);
    t.diagnostic(
      `heap: ${early.bytes} bytes after ${earlySeconds} s, ${late.bytes} after ${seconds} s (${(late.bytes / early.bytes).toFixed(2)} times)`,
    );
    t.diagnostic(`DOM nodes: ${early.nodes}, then ${late.nodes}`);
    assert.equal(proxy.loadEvents, seconds * EVENTS_PER_S, bench.output);
    const onPage = (await counted()) - before;
    assert.ok(
      onPage >= 0.9 * seconds * EVENTS_PER_S,
      `the page received ${onPage} of ${seconds * EVENTS_PER_S} events`,
    );
    assert.ok(late.bytes <= early.bytes * HEAP_GROWTH_MAX);
    // The heap of JavaScript does not include the nodes of the document.
    assert.ok(late.nodes <= early.nodes * HEAP_GROWTH_MAX);
  },
};
