// The page of the rules in force.

import { failedPage, newestFirst, proven, rulesTable } from './badges.js';
import { h } from './dom.js';
import { plural } from './format.js';
import { card, lead, linkButton } from './parts.js';
import { href } from './routes.js';

/** @import { View } from './view.js' */

/** @param {View} view */
export function rulesPage(view) {
  const from = view.route.query.get('from');
  const cursor = from ? { from, height: Number(view.route.query.get('height')) || 0 } : null;
  return view.run(async () => {
    const result = await (await view.chain()).rules(cursor, view.signal);
    if (result.proof === 'failed') return view.show(failedPage(result.failure));
    const { rules, next } = result.value;
    const further = cursor ? 'further ' : '';
    const count = `${next ? 'At least ' : ''}${plural(rules.length, `${further}rule is`, `${further}rules are`)} in force.`;
    const scope = result.proof === 'verified' && rules.length > 0 ? 'Each rule is proven. ' : '';
    view.show(
      lead(rules.length === 0 && !next ? `No ${further}rule is in force.` : count,
        h('p', {}, `${scope}The completeness of the list is reported by the node, without proof.`), proven(result)),
      rules.length > 0 && card(null, rulesTable(newestFirst(rules))),
      next && h('div', { class: 'actions' },
        linkButton('Further rules', href(['rules'], { from: next.from, height: String(next.height) }))));
  });
}
