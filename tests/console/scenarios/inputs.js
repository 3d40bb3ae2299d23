// The console's part of tests/e2e/inputs.py, which breaks the inputs and names the texts that a page must show.

import { openSession } from '../support/acting.js';

const { ORIGIN, CODE, ROUTE, TEXTS } = process.env;

export const tests = {
  async 'a page names the cause'() {
    const tab = await openSession({ origin: ORIGIN, code: () => CODE }, ROUTE);
    await tab.shows(...JSON.parse(TEXTS));
  },
};
