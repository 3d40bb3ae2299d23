// A proxy falsifies the answers of a node, and no page may show a falsified value.
//
// Each test first sees the value through the honest proxy, and checks that the proxy really changed an answer.

import assert from 'node:assert/strict';
import { OF_ROW, attack, besideTest, flip, flipTest, flipped, ofDecision } from '../support/attack.js';
import { openConsole } from '../support/browser.js';
import { startProxy } from '../support/proxy.js';
import { ATTACKER, BYSTANDER, OTHER_TYPE, REASON, TYPE, shared } from '../support/shared.js';

const BLOCKED = 'is blocked';
const PAYLOAD = '412 failed logins';

const OF_LIST = ['entry', 'rows.0.key', 'rows.0.value'];
const SUBJECT = '/v1/subjects/';
const TENANTS = '/v1/subtrees/tenants/';
const ACME_RULES = '/v1/subtrees/rules/acme';

/** The page, a value on it, an answer that the value rests on, and the proven fields of that answer. */
const PROVEN = [
  ['event', PAYLOAD, '/v1/events/', ['proof.receipt', 'proof.records.0']],
  ['event', 'This finding weighs', SUBJECT, ['proof.rows.0']],
  ['event', 'proposed the block', '/v1/blocks/', ['proof.block.block']],
  ['subject', BLOCKED, SUBJECT, OF_ROW],
  ['subject', BLOCKED, SUBJECT, OF_LIST.map((field) => `proof.lists.1.${field}`)],
  ['subject', BLOCKED, ACME_RULES, OF_LIST],
  [
    'block',
    /decided \d+ item/,
    '/v1/blocks/',
    ['proof.block.block', 'proof.block.items.0.leaf', ...ofDecision('proof.block.decision')],
  ],
  ['rules', REASON, ACME_RULES, OF_LIST],
  ['rules', REASON, TENANTS, OF_LIST],
  ['rules', REASON, '/v1/rules', ofDecision('proof.decision')],
];

/** Returns a test in which the proxy drops, adds or alters one rule of acme. */
function listTest([page, value]) {
  async function body() {
    const { cluster } = await shared();
    const [rule] = (await cluster.get(ACME_RULES)).rows;
    const edited = (field) => flipped(Buffer.from(rule[field], 'base64'), 1).toString('base64');
    const target = await attack(page, value);
    for (const [label, change] of Object.entries({
      dropped: (rows) => rows.filter(({ key }) => key !== rule.key),
      added: (rows) => [...rows, { ...rule, key: edited('key') }],
      altered: (rows) =>
        rows.map((row) => (row.key === rule.key ? { ...rule, value: edited('value') } : row)),
    })) {
      await target.rewrite(ACME_RULES, ({ json }) => (json.rows = change(json.rows)));
      assert.match(
        await target.expectCode(label, 'proven complete', 'is not blocked'),
        /^state_proof\.root$/,
      );
    }
  }
  return [`${page} refuses a list with one rule dropped, added or altered`, body];
}

function falsifyEvent(json) {
  Object.assign(json.event, { type: 'Forged.Type.v1', entity_value: '10.9.8.7', payload: btoa('forged') });
  json.outcome.code = 'event.forged';
}

function falsifyScore(json) {
  Object.assign(json.scores[0], { tenant: 'forged', findings: [] });
  json.rule.reason = 'forged';
}

export const tests = {
  ...Object.fromEntries(PROVEN.map(flipTest)),
  ...Object.fromEntries(
    [
      ['rules', REASON],

      ['subject', BLOCKED],
    ].map(listTest),
  ),

  async 'a hidden tenant fails the list, and a refused tenant is not claimed'() {
    const target = await attack('rules', REASON);
    await target.rewrite(
      TENANTS,
      ({ json }) => (json.rows = json.rows.filter(({ key }) => !atob(key).endsWith('acme'))),
    );
    await target.expectCode('a hidden tenant', 'proven complete');
    await target.rewrite('/v1/rules', ({ json }) => json.proof.withheld.push(btoa('\x0bacme\0')));
    await target.tab.shows('It leaves out the rules of other tenants.');
    await target.expectAbsent('a refused tenant', 'complete for all tenants', 'acme');
  },

  async 'a list in pages of one row is complete, and a pruned height begins it again'() {
    for (const [page, value] of [
      ['rules', REASON],
      ['subject', BLOCKED],
    ]) {
      const target = await attack(page, value);
      let refusals = 1;
      await target.rewrite('/v1/subtrees/', (answer) => {
        answer.json.rows.splice(1);
        if (answer.path.startsWith(ACME_RULES) && refusals-- > 0)
          Object.assign(answer, { status: 410, json: { code: 'api.pruned' } });
      });
      await target.tab.shows(value, 'proven complete for all tenants');
      assert.ok(
        target.proxy.requests.some(({ path }) => path.startsWith('/v1/subtrees/') && path.includes('from=')),
      );
      refusals = Infinity;
      await target.tab.visit(target.route);
      await target.tab.shows('api.pruned');
    }
  },

  async 'a list that arrives too slowly ends with a warning'() {
    const { proxy, tab } = await attack('rules', REASON);
    proxy.rewrite = async ({ path, json }) => {
      json?.proof?.lists?.splice(0);
      if (path.startsWith(ACME_RULES))
        await tab.page.evaluate(() => {
          const now = Date.now;
          Date.now = () => now() + 600_000;
        });
    };
    await tab.visit('/rules');
    await tab.shows('The proof has not arrived', 'too slowly', REASON);
  },

  async 'an open page ages its proof'() {
    const { tab } = await attack('rules', REASON);
    await tab.page.locator('.badge.ok').waitFor();
    const later = () => {
      const now = Date.now;
      Date.now = () => now() + 600_000;
    };
    await tab.page.evaluate(later);
    await tab.page.locator('.badge.warning', { hasText: '10 min ago' }).waitFor();
  },

  async 'the page Now is not calm beside a failed proof'() {
    const { cluster } = await shared();
    const proxy = await startProxy(cluster.origin);
    const tab = await openConsole(proxy.origin, cluster.genesis);
    for (const prefix of ['/v1/validators', '/v1/agents', '/v1/rules/pending']) {
      proxy.rewrite = (answer) =>
        answer.path.startsWith(prefix) &&
        answer.json.proof &&
        flip(answer, 'proof.decision.certificate', 0.5);
      await tab.visit('/');
      await tab.shows(/fails? (its|their) proof/);
      assert.doesNotMatch(await tab.text(), /Nothing needs you/);
    }
  },

  async 'a type with a flipped bit is replaced by a code'() {
    const target = await attack('subject', TYPE);
    await target.rewrite('/v1/events/', (answer) => flip(answer, 'proof.receipt', 0.5));
    await target.tab.shows(BLOCKED);
    const evidence = target.tab.page.locator('[data-key=Evidence]');
    assert.equal(await evidence.locator('[data-proof=failed]').count(), 2);
    assert.ok(!(await evidence.innerText()).includes(TYPE));

    await target.rewrite('/v1/events/', (answer) =>
      Object.assign(answer, { status: 503, json: { code: 'node.halted' } }),
    );
    await target.tab.shows(BLOCKED, 'node.halted');
  },

  'subject ignores the JSON beside its score': besideTest(
    'subject',
    'edge-2',
    SUBJECT,
    falsifyScore,
    'forged',
  ),
  'event ignores the JSON beside the proof': besideTest(
    'event',
    PAYLOAD,
    '/v1/events/',
    falsifyEvent,
    /forged/i,
    '10.9.8.7',
  ),
  'block ignores the JSON beside the proof': besideTest(
    'block',
    /decided \d+ item/,
    '/v1/blocks/',
    (json) => (json.decision.state_root = 'f0'.repeat(32)),
    'f0f0f0f0',
  ),

  async 'event refuses the valid receipt of another event'() {
    const { event, otherEvent } = await shared();
    const target = await attack('event', PAYLOAD);
    await target.redirect(event.id, otherEvent.id);
    await target.expectCode('another event', OTHER_TYPE, BYSTANDER);
    assert.equal(await target.tab.proofs('verified').count(), 0);
  },

  async 'subject refuses the valid score of another subject, and the valid rules of another scope'() {
    const target = await attack('subject', BLOCKED);
    await target.redirect(SUBJECT + ATTACKER, SUBJECT + BYSTANDER);
    await target.expectCode('another score', 'is not blocked');
    target.proxy.rewrite = ({ json }) => json?.proof?.lists?.splice(0);
    await target.redirect(ACME_RULES, '/v1/subtrees/rules/*');
    await target.expectCode('other rules', 'is not blocked', REASON);
  },

  async 'subject refuses the answer for another scope'() {
    const target = await attack('subject', BLOCKED);
    await target.redirect(`${SUBJECT}${ATTACKER}?`, `${SUBJECT}${ATTACKER}?tenant=*&`);
    await target.expectCode('another scope', 'is not blocked');
  },

  async 'block refuses the valid proof of another height'() {
    const { event, otherEvent } = await shared();
    const target = await attack('block', /decided \d+ item/);
    await target.redirect(`/blocks/${event.height}`, `/blocks/${otherEvent.height}`);
    await target.expectCode('another height', OTHER_TYPE);
  },
};
