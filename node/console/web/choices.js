// The fields of the dialog that change its request: the way, the duration and the scope.

import { h, isolated, replace } from './dom.js';
import { DAY_MS, HOUR_MS, MINUTE_MS } from './format.js';
import { operator } from './local.js';
import { lifetime } from './preview.js';

/** @import { AgentList } from 'answers' */
/** @import { Api } from './api.js' */
/** @import { Request, Way } from './ways.js' */

const DURATIONS_MS = [15 * MINUTE_MS, HOUR_MS, 4 * HOUR_MS, DAY_MS, 7 * DAY_MS, 30 * DAY_MS];
/** The scopes come from one page of agents, and a menu stays usable with the 100 widest. */
const AGENTS_MAX = 1000;
const SCOPES_MAX = 100;

/** @param {string} label @param {[string | number, string][]} options @param {string | number} chosen @param {(value: string) => void} onChange */
function menu(label, options, chosen, onChange) {
  const field = h(
    'select',
    {},
    options.map(([value, text]) => h('option', { value }, text)),
  );
  field.value = String(chosen);
  field.addEventListener('change', () => onChange(field.value));
  return h('label', {}, label, field);
}

/** @param {number | undefined} chosen @returns {[number, string][]} */
function durations(chosen) {
  return [...new Set([...DURATIONS_MS, chosen ?? HOUR_MS])].map((ms) => [ms, lifetime(ms)]);
}

/** Returns the paths above and of the agents, widest first. They are only suggestions. @param {Api} api */
async function agentScopes(api) {
  /** @type {AgentList} */
  const { agents } = await api.json('/v1/agents', { page_size: AGENTS_MAX });
  const scopes = agents.flatMap(({ path }) =>
    path.split('/').map((_, index, parts) => parts.slice(0, index + 1).join('/')),
  );
  return [...new Set(scopes)].sort((a, b) => a.split('/').length - b.split('/').length).slice(0, SCOPES_MAX);
}

/** @param {Api} api @param {Request} request @param {(scope: string) => void} onChange */
function scopeMenu(api, request, onChange) {
  const own = operator()?.tenant ?? '*';
  const known = [...new Set([request.scope ?? own, own, '*'])];
  const label = menu(
    'Scope',
    known.map((scope) => [scope, scope === '*' ? 'all tenants' : scope]),
    known[0],
    onChange,
  );
  agentScopes(api).then(
    (scopes) =>
      label.control?.append(
        ...scopes.filter((scope) => !known.includes(scope)).map((scope) => h('option', {}, scope)),
      ),
    () => null,
  );
  return label;
}

/** @param {Api} api @param {Request} request @param {(change: Partial<Request>) => void} onChange */
function terms(api, request, onChange) {
  const { action, ttl_ms, allow_ms } = request;
  if (action === 'false_positive')
    return menu('Also allow it for', [[0, 'Do not allow'], ...durations(allow_ms)], allow_ms ?? 0, (ms) =>
      onChange({ allow_ms: Number(ms) || undefined }),
    );
  return (
    ttl_ms && [
      menu('Duration', durations(ttl_ms), ttl_ms, (ms) => onChange({ ttl_ms: Number(ms) })),
      scopeMenu(api, request, (scope) => onChange({ scope })),
    ]
  );
}

/** Returns the fields, with the first way chosen. @param {Api} api @param {Way[]} ways @param {(way: Way) => void} onChange */
export function choices(api, ways, onChange) {
  const fields = h('div', { class: 'act-terms' });

  /** @param {Way} way */
  function showTerms(way) {
    const menus = terms(api, way.request, (change) => {
      way.request = { ...way.request, ...change };
      onChange(way);
    });
    replace(fields, menus);
  }

  /** @param {Way} way @param {number} index */
  function option(way, index) {
    const radio = h('input', { type: 'radio', name: 'way', checked: index === 0 ? '' : null });
    radio.addEventListener('change', () => {
      showTerms(way);
      onChange(way);
    });
    return h('label', {}, radio, h('strong', {}, isolated(way.label)), way.hint && isolated(way.hint));
  }

  showTerms(ways[0]);
  const [{ hint }] = ways;
  return [
    ways.length > 1
      ? h('div', { class: 'act-ways', role: 'radiogroup', 'aria-label': 'What to do' }, ways.map(option))
      : hint && h('p', { class: 'muted' }, isolated(hint)),
    fields,
  ];
}
