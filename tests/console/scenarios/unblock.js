// The analyst's part of `unblock` in tests/e2e/src/scenarios/enforce/detectors.rs, which checks the packets before and after.

import { confirm, dialogShows, openSession } from '../support/acting.js';

const { DEV_OUTPUT, BLOCKED, TITLE } = process.env;

export const tests = {
  async 'one search, a reason and two clicks unblock an address'() {
    const [, url, code] = DEV_OUTPUT.match(/console +(http\S+)\s+code +(\S+)/);
    const tab = await openSession({ origin: new URL(url).origin, code: () => code });

    await tab.page.locator('#query').fill(BLOCKED);
    await tab.page.keyboard.press('Enter');
    await tab.settled('subject');
    await tab.shows('is blocked', TITLE);

    await tab.button('Unblock').first().click();
    await dialogShows(tab, 'previewed', BLOCKED, '1 address', 'acme/dev');
    await confirm(tab, 'our own scanner', 'done', 'Receipt', '1 of 1 agent has followed', 'is not blocked');
  },
};
