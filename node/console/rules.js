// The page of the rules in force.

import { completeness, failedPage, proven, rulesTable, switchNotice } from './badges.js';
import { h } from './dom.js';
import { plural } from './format.js';
import { card, lead, note } from './parts.js';

/** @import { View } from './view.js' */

/** @param {View} view */
export function rulesPage(view) {
  return view.run(async () => {
    const result = await (await view.chain()).rules(view.signal);
    if (result.proof === 'failed') return view.show(failedPage(result.failure));
    const { rules, kill_switches: switches } = result.value;
    const count = Number(result.value.total);
    view.show(
      lead(
        `${count === 0 ? 'No rule is' : plural(count, 'rule is', 'rules are')} in force.`,
        h('p', {}, completeness(result)),
        proven(result),
      ),
      switchNotice(switches),
      count > 0 &&
        card(
          null,
          rulesTable(rules),
          count > rules.length &&
            note(
              `These are the newest ${plural(rules.length, 'rule')}. Search for a subject, or run `,
              h('code', {}, 'cybermesh rule list'),
              '.',
            ),
        ),
    );
  });
}
