// Checks a page in both colour schemes, on a desktop and on a phone.

import assert from 'node:assert/strict';
import { fromNpm } from './browser.js';

const WCAG_22_AA = ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa'];
const WIDTHS = [1280, 360];

/** Runs in the page. Without `preload`, axe fetches no style sheet, which the policy would report. */
async function axeViolations(tags) {
  const { violations, passes } = await globalThis.axe.run({
    runOnly: tags,
    preload: false,
    resultTypes: ['violations'],
  });
  if (!passes.some((rule) => rule.id === 'color-contrast'))
    return ['axe measured no contrast', ...violations.map((rule) => rule.id)];
  return violations.flatMap((rule) =>
    rule.nodes.slice(0, 3).map((node) => `${rule.id}: ${node.html}: ${node.failureSummary}`),
  );
}

/** Runs in the page. The function notes each element that gets the focus, and returns the number of controls. */
function watchFocus() {
  // The arrow keys reach the other radio buttons of a group.
  const selector =
    'a[href], button, input:not([type=radio]:not(:checked)), select, textarea, summary, [role=button], [role=link], [tabindex="0"]';
  const controls = () =>
    [...(document.querySelector(':modal') ?? document).querySelectorAll(selector)].filter(
      (one) => !one.disabled && one.checkVisibility({ visibilityProperty: true }),
    );
  // A page that refreshes replaces its elements, so a control is known by its position.
  const reached = new Set();
  addEventListener('keyup', () => reached.add(controls().indexOf(document.activeElement)));
  globalThis.unreached = () =>
    controls()
      .filter((_, index) => !reached.has(index))
      .map((one) => one.outerHTML.slice(0, 200));
  return controls().length;
}

/** Presses Tab for at most two rounds through the page, and returns the controls that never had the focus. */
async function unreachedControls(page) {
  const count = await page.evaluate(watchFocus);
  assert.ok(count > 0);
  let unreached;
  for (let round = 0; round < 2 && unreached?.length !== 0; round += 1) {
    // Scrollable regions and the browser's own controls take a few more steps.
    for (let step = 0; step < count + 5; step += 1) await page.keyboard.press('Tab');
    unreached = await page.evaluate(() => globalThis.unreached());
  }
  return unreached;
}

/** Asserts for the open page: no WCAG 2.2 AA violation, no sideways scrolling, and Tab reaches every control. */
export async function expectAccessible({ page }, name) {
  await page.evaluate(fromNpm('axe-core').source);
  const findings = [];
  const backgrounds = new Set();
  for (const width of WIDTHS) {
    await page.setViewportSize({ width, height: 900 });
    for (const colorScheme of ['light', 'dark']) {
      await page.emulateMedia({ colorScheme, reducedMotion: 'reduce' });
      const found = await page.evaluate(axeViolations, WCAG_22_AA);
      const excess = await page.evaluate(
        () => document.documentElement.scrollWidth - document.documentElement.clientWidth,
      );
      if (excess > 0) found.push(`the page scrolls sideways by ${excess} px`);
      // The short form presses Tab in only one scheme for each width.
      if (process.env.FULL === '1' || (colorScheme === 'dark') === (width === WIDTHS[1])) {
        found.push(...(await unreachedControls(page)).map((control) => `Tab does not reach ${control}`));
      }
      findings.push(...found.map((text) => `${name}, ${colorScheme}, ${width} px: ${text}`));
      backgrounds.add(
        await page.evaluate(() =>
          [document.documentElement, document.body]
            .map((one) => getComputedStyle(one).backgroundColor)
            .join(),
        ),
      );
    }
  }
  assert.deepEqual(findings, []);
  assert.equal(backgrounds.size, 2, 'light and dark must differ');
}
