// Starts the binary under test. No process and no temporary directory outlives the run.

import { execFile, spawn } from 'node:child_process';
import { once } from 'node:events';
import { appendFileSync, mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join, resolve } from 'node:path';
import { promisify } from 'node:util';

const BINARY = resolve(process.env.BINARY);
const running = new Set();

/** The directory for clusters and files of this run. */
export const scratch = mkdtempSync(join(tmpdir(), 'cybermesh-console-'));
/** The directory that keeps the output of processes, and a picture of each page of a failed test. */
export const logs = process.env.LOGS ?? scratch;

// Settings of the user's own cluster must not reach the cluster under test.
const environment = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => !name.startsWith('CYBERMESH_')),
);
environment.XDG_STATE_HOME = scratch;

/** Runs a command in `directory` to its end, and returns its output. An exit code other than 0 throws. */
export async function run(directory, ...args) {
  return (await promisify(execFile)(BINARY, args, { cwd: directory, env: environment })).stdout;
}

/** Starts a command that keeps running. `output` collects its text, and `exited` resolves at its end. */
export function start(name, directory, args, variables = {}, program = BINARY) {
  // The command leads a process group, so that `kill` also ends the nodes of `cybermesh dev`.
  const child = spawn(program, args, {
    cwd: directory,
    detached: true,
    env: { ...environment, ...variables },
  });
  const started = {
    output: '',
    exited: once(child, 'close').finally(() => running.delete(started)),
    kill() {
      if (child.exitCode === null && child.signalCode === null) process.kill(-child.pid, 'SIGKILL');
      return started.exited;
    },
  };
  for (const stream of [child.stdout, child.stderr]) {
    stream.on('data', (text) => {
      started.output += text;
      appendFileSync(join(logs, `${name}.log`), text);
    });
  }
  running.add(started);
  return started;
}

/** Kills all started processes. */
export function stopProcesses() {
  return Promise.all([...running].map((started) => started.kill()));
}

process.on('exit', () => {
  stopProcesses();
  rmSync(scratch, { recursive: true, force: true, maxRetries: 10 });
});
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.on(signal, () => process.exit(1));
