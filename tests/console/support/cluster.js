// Real clusters of four validators on free loopback ports.

import assert from 'node:assert/strict';
import { randomInt } from 'node:crypto';
import { mkdtempSync, readFileSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { join } from 'node:path';
import { run, scratch, start } from './processes.js';
import { eventually } from './wait.js';

/** A node keeps 5 % of the disk free by default, which a test machine may lack. The browser has no token. */
const SETTINGS = { CYBERMESH_STORAGE__RESERVE_MIB: '256', CYBERMESH_ACCESS__LOCAL_ROLE: 'administrator' };

/** Returns a server that does not keep the process alive, or nothing if the port is taken. */
function listen(port) {
  return new Promise((resolve) => {
    const server = createServer()
      .unref()
      .on('error', () => resolve());
    server.listen(port, '127.0.0.1', () => resolve(server));
  });
}

/** Returns the first of 40 free ports. `reserve_ports` in tests/support/src/lib.rs explains the blocks and their lock. */
export function freePorts() {
  return eventually(async () => {
    const first = 10000 + 200 * randomInt(110);
    assert.ok(await listen(first + 199), 'no ports are free');
    const probes = await Promise.all(Array.from({ length: 40 }, (_, offset) => listen(first + offset)));
    for (const probe of probes) probe?.close();
    assert.ok(probes.every(Boolean), 'no ports are free');
    return String(first);
  });
}

class Cluster {
  #nodes = new Map();
  #seq = 0;
  settings = SETTINGS;

  constructor(directory) {
    const endpoints = JSON.parse(readFileSync(join(directory, 'endpoints.json'), 'utf8'));
    this.directory = directory;
    this.genesis = endpoints.genesis;
    this.names = endpoints.nodes.map((node) => node.name);
    /** The HTTP address of node-1. */
    this.origin = `http://${endpoints.nodes[0].http.replace('http://', '')}`;
  }

  /** Runs a command against the cluster, and returns its JSON result. */
  async ask(...args) {
    return JSON.parse(await run(this.directory, '--output', 'json', ...args));
  }

  /** Fetches JSON from node-1. */
  async get(path) {
    const response = await fetch(this.origin + path);
    assert.equal(response.status, 200, path);
    return response.json();
  }

  /** Works like `decide`, and also returns the height, once node-1 has the event. */
  async send(...finding) {
    const { id, receipt } = await this.decide(...finding);
    const { height } = await eventually(() => this.get(`/v1/events/${id}`));
    return { id, height, receipt };
  }

  /** Signs a finding, sends it, and returns its id and the file of its receipt. */
  async decide(fields, producer = 'edge-1', outcome = 'event.applied') {
    const seq = ++this.#seq;
    const [json, signed, receipt] = ['json', 'bin', 'cmr'].map((ending) =>
      join(this.directory, `event-${seq}.${ending}`),
    );
    const event = {
      type: 'Anomaly.Detected.v1',
      network: 'cybermesh',
      tenant: 'acme',
      entity_kind: 'ip',
      severity_id: 5,
      confidence_bp: 9000,
    };
    writeFileSync(json, JSON.stringify({ ...event, seq, ...fields }));
    await this.ask('event', 'sign', json, '--key', `producers/${producer}.key`, '--out', signed);
    // The command prints a rejection like any other outcome, but fails.
    const sent = await this.ask('event', 'send', signed, '--receipt', receipt).catch((error) =>
      JSON.parse(error.stdout || error.stderr.trim().split('\n').pop()),
    );
    assert.equal(sent.outcome, outcome, JSON.stringify(sent));
    const { id } = await this.ask('event', 'show', '--offline', signed);
    return { id, receipt };
  }

  /** Starts the named nodes of a cluster that `cluster init` created. */
  start(...names) {
    for (const name of names) {
      this.#nodes.set(
        name,
        start(name, this.directory, ['start', '--with-parent', '--home', name], this.settings),
      );
    }
  }

  kill(...names) {
    return Promise.all(names.map((name) => this.#nodes.get(name).kill()));
  }
}

/** Starts `cybermesh dev`, which restarts a node that exits. The console sees only nodes, so there is no broker. */
export async function devCluster() {
  const directory = join(mkdtempSync(join(scratch, 'cluster-')), 'dev');
  const dev = start('dev', scratch, [
    'dev',
    '--bus',
    'none',
    '--dir',
    directory,
    '--port',
    await freePorts(),
  ]);
  await eventually(() => assert.match(dev.output, /cybermesh bench/));
  return Object.assign(new Cluster(directory), { printed: dev.output });
}

/**
 * Starts a cluster with the given options of `cybermesh cluster init`. An object among them has further settings.
 * The nodes are killed after the test `t`.
 */
export async function ownCluster(t, ...given) {
  const options = given.filter((option) => typeof option === 'string');
  const directory = mkdtempSync(join(scratch, 'cluster-'));
  const common = ['--open-keys', '--producer', 'edge-1', '--tenant', 'acme', '--port', await freePorts()];
  await run(scratch, 'cluster', 'init', '--dir', directory, ...common, ...options);
  const cluster = new Cluster(directory);
  cluster.settings = Object.assign({}, SETTINGS, ...given.filter((option) => typeof option === 'object'));
  cluster.start(...cluster.names);
  t.after(() => cluster.kill(...cluster.names));
  // A ready node answers reads only after the first certified decision.
  const isCertified = async (name) =>
    assert.ok((await cluster.ask('node', 'doctor', '--ready', '--home', name)).certified > 0);
  await eventually(() => Promise.all(cluster.names.map(isCertified)));
  return cluster;
}
