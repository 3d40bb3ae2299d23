// The cluster that most tests share, with known data on every page.

import assert from 'node:assert/strict';
import { devCluster } from './cluster.js';
import { eventually, lazy } from './wait.js';

/** Two detectors report this address, so an automatic rule blocks it. */
export const ATTACKER = '203.0.113.66';
export const CASE = 'case-7';
export const TYPE = 'Anomaly.BruteForce.v1';
/** An operator blocks this address. */
export const DENIED = '198.51.100.7';
export const REASON = 'seen in the sandbox';
/** One weak finding and no rule speak about this address. */
export const BYSTANDER = '192.0.2.44';
export const OTHER_TYPE = 'Anomaly.PortScan.v1';

export const shared = lazy(async () => {
  const cluster = await devCluster();
  const firstValidators = await eventually(() => cluster.get('/v1/validators?proof=true'));
  const attack = {
    type: TYPE,
    entity_value: ATTACKER,
    trace: { correlation_id: CASE },
    payload_text: '412 failed logins',
  };
  const event = await cluster.send(attack, 'edge-1');
  await cluster.send(attack, 'edge-2');
  const otherEvent = await cluster.send({ type: OTHER_TYPE, entity_value: BYSTANDER, severity_id: 2 });
  await cluster.ask('rule', 'deny', DENIED, '--reason', REASON, '--ttl', '12h');
  await eventually(async () => assert.equal((await cluster.get('/v1/rules')).rules.length, 2));
  return { cluster, event, otherEvent, firstValidators };
});

/** Returns the route of each page, by its name. */
export function routes(event) {
  return {
    now: '/',
    events: '/events',
    live: '/events?live=on',
    case: `/events?correlation_id=${CASE}`,
    event: `/event/${event.id}`,
    subject: `/subject/ip/${ATTACKER}`,
    block: `/block/${event.height}`,
    rules: '/rules',
    policies: '/policies',
    fleet: '/fleet',
    cluster: '/cluster',
    audit: '/cluster/audit',
  };
}
