// Waits for conditions. The limit is generous, so that only a stall fails a test on a busy machine.

import { setTimeout as delay } from 'node:timers/promises';

export const TIMEOUT_MS = Number(process.env.TIMEOUT_S ?? 120) * 1000;
const POLL_MS = 50;

/** Repeats `check` until it throws no error, and returns its result. After the limit, the last error fails the test. */
export async function eventually(check, limitMs = TIMEOUT_MS) {
  const end = Date.now() + limitMs;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > end) throw error;
    }
    await delay(POLL_MS);
  }
}

/** Returns a function that calls `make` on its first call, and returns that result on every call. */
export function lazy(make) {
  let result;
  return () => (result ??= make());
}
