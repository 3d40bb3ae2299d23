// The frame of the console: the pinned genesis hash, the token, the notices above each page, the search and the router.

import { Api, isLocal, nodeSays } from './api.js';
import { blockPage } from './block.js';
import { openChain } from './chain.js';
import { clusterPage } from './cluster.js';
import { h, isolated, patch, replace, select } from './dom.js';
import { eventPage } from './event.js';
import { eventsPage } from './events.js';
import { FailoverApi } from './failover.js';
import { fleetPage } from './fleet.js';
import { clock, duration, parseHash, plural, relative, sentence, short } from './format.js';
import { session, startSession } from './local.js';
import { nowPage } from './now.js';
import { explanation, facts, lead, loading, mark, prose, toned } from './parts.js';
import { policiesPage } from './policies.js';
import { go, parseRoute, search } from './routes.js';
import { rulesPage } from './rules.js';
import { subjectPage } from './subject.js';
import { trackUnsettled } from './tracker.js';
import { View } from './view.js';

/** @import { ApiError } from './api.js' */
/** @import { Chain } from './chain.js' */
/** @import { Status } from 'answers' */
/** @import { Failure, Trust } from './types.js' */

/** Each page with its tab in the navigation. @type {Map<string, [(view: View) => Promise<void>, string | null]>} */
const PAGES = new Map([
  ['now', [nowPage, '#/']],
  ['events', [eventsPage, '#/events']],
  ['rules', [rulesPage, '#/rules']],
  ['policies', [policiesPage, '#/policies']],
  ['fleet', [fleetPage, '#/fleet']],
  ['cluster', [clusterPage, '#/cluster']],
  ['event', [eventPage, '#/events']],
  ['subject', [subjectPage, null]],
  ['block', [blockPage, null]],
]);

const SKIP_REASONS = {
  failed: 'it gave no valid answer',
  refused: 'it refused a request',
  slow: 'it was too slow',
  stale: 'its state was out of date',
};

const main = select('main', HTMLElement);
const pinForm = select('#pin', HTMLFormElement);
const hashField = select('#hash', HTMLInputElement);
const loginForm = select('#login', HTMLFormElement);
const trustButton = select('#trust', HTMLButtonElement);

/** @type {Map<string, string>} */
const unstored = new Map();

/** Returns a stored value. If the browser forbids storage, the value lasts until a reload. @param {() => Storage} storage @param {string} key */
function stored(storage, key) {
  return {
    get() {
      try {
        return unstored.get(key) ?? storage().getItem(key);
      } catch {
        return null;
      }
    },
    set(/** @type {string} */ value) {
      try {
        storage().setItem(key, value);
      } catch {
        unstored.set(key, value);
      }
    },
  };
}

const genesis = stored(() => localStorage, 'cybermesh.genesis');
const theme = stored(() => localStorage, 'cybermesh.theme');
const token = stored(() => sessionStorage, 'cybermesh.token');
const failover = isLocal ? new FailoverApi(token.get, chain, showNotices) : null;
const api = failover ?? new Api(token.get);
const pinned = () => session?.genesis ?? parseHash(genesis.get());
const epochsOf = (/** @type {string} */ hash) => stored(() => localStorage, `cybermesh.epochs.${hash}`);

const state = {
  /** @type {Promise<Chain> | null} */ chain: null,
  /** @type {Trust | null} */ trust: null,
  /** @type {Status | null} */ status: null,
  /** The hash in a start URL, if it differs from the pinned one. @type {string | null} */ linked: null,

  /** True on the first page after a start URL has pinned its hash. */ pinnedByLink: false,
  /** True once the names of the node and of the client have been requested. */ named: false,
  /** The failure of the last load. @type {ApiError | null} */ error: null,
  /** @type {{view: View, fragment: string, leave: AbortController} | null} */ open: null,
};

/** Opens the chain once. After a failure, the next call tries again. */
function chain() {
  if (state.chain) return state.chain;
  const hash = pinned();
  const opening = openChain(api, hash, hash ? epochsOf(hash) : null);
  state.chain = opening;
  opening.then(
    ({ trust }) => {
      if (state.chain !== opening) return;
      state.trust = trust;
      if (trust.failure) refuseNode();
      else showNotices();
    },
    () => {
      if (state.chain === opening) state.chain = null;
    },
  );
  return opening;
}

/** Ends the open page, so that a node of another chain shows none of its figures. */
function refuseNode() {
  state.open?.leave.abort();
  replace(select('#page', HTMLElement));
  togglePinForm(true);
  showNotices();
  report(null);
}

async function showNames() {
  const opening = state.chain;
  state.named = true;
  const [name, identity] = await Promise.all([
    failover ? null : opening?.then((one) => one.nodeName()).catch(() => null),
    api.json('/v1/identity').catch(() => null),
  ]);
  if (state.chain !== opening) return;
  if (!failover) replace(select('#node', HTMLElement), name && isolated(name));
  replace(
    select('#principal', HTMLElement),
    identity && ['logged in as ', isolated(String(identity.principal)), ' · ', tenantsName(identity.tenants)],
  );
}

/** @param {string[]} tenants */
function tenantsName(tenants) {
  if (tenants.includes('*')) return 'all tenants';
  return h(
    'bdi',
    { title: tenants.join(', ') },
    tenants.length === 1 ? `tenant ${tenants[0]}` : plural(tenants.length, 'tenant'),
  );
}

/** Forgets the chain and every value that was checked against it. */
function restart() {
  state.open?.leave.abort();
  Object.assign(state, { chain: null, trust: null, open: null, named: false });
  replace(select('#node', HTMLElement));
  replace(select('#principal', HTMLElement));
  togglePinForm(!pinned());
  showNotices();
  navigate();
}

/**
 * Returns the button that leaves a node whose answers are valid and current, but may be incomplete: no proof shows
 * whether it's right to withhold a list or a heartbeat. `pages.css` shows the button while the page has such a doubt.
 * @param {FailoverApi} nodes
 */
function anotherNode(nodes) {
  const button = h('button', { type: 'button' }, 'Try another node');
  button.addEventListener('click', () => {
    if (nodes.firstNode) nodes.skip(nodes.firstNode, 'refused');
    state.status = null;
    main.focus();
    restart();
  });
  return h('div', { id: 'another' }, button);
}

function changeSession() {
  failover?.reset();
  state.error = null;
  restart();
  if (session) trackUnsettled();
}

/** Reads the node's status. A node on the same port may have been started with a new genesis. */
async function checkNode() {
  const before = state.status?.chain;
  const status = await api.json('/v1/status').catch(() => null);
  if (!status) return;
  state.status = status;
  if (before && before !== status.chain) restart();
  else showNotices();
}

function showTrust() {
  const hash = pinned();
  /** @type {[string, string]} */
  let appearance = hash ? ['neutral', `genesis ${short(hash, 8)}`] : ['warning', 'no genesis hash pinned'];
  if (state.trust?.failure)
    appearance = ['failed', state.trust.failure.code === 'genesis.other' ? 'different chain' : 'unproven'];
  else if (hash && state.trust?.proof === 'verified') appearance = ['ok', `pinned genesis ${short(hash, 8)}`];
  trustButton.className = `trust ${appearance[0]}`;
  patch(trustButton, mark(), appearance[1]);
  patch(
    select('#pinned', HTMLElement),
    hash
      ? ['The pinned hash is ', h('code', {}, hash), '.']
      : 'Until a hash is pinned, the console marks nothing as proven.',
  );
}

/** @param {'neutral' | 'warning' | 'failed'} tone @param {string} title @param {import('./dom.js').Content[]} content */
function notice(tone, title, ...content) {
  return h(
    'div',
    { class: `notice ${tone}`, 'data-key': title },
    h('p', {}, toned(tone, h('strong', {}, title))),
    ...content,
  );
}

/** Returns the top of the form for a node whose genesis is refused. @param {Trust} trust @param {Failure} failure */
function foreignNode({ pinned: hash, node_genesis }, failure) {
  const isOther = failure.code === 'genesis.other';
  const code = (/** @type {string | null} */ text) => text && h('code', {}, text);
  return [
    h(
      'h1',
      {},
      toned(
        'failed',
        isOther ? 'This node belongs to a different chain.' : 'The genesis of this node is unproven.',
      ),
    ),
    h(
      'div',
      { 'data-proof': 'failed', 'data-code': failure.code },
      explanation(isOther ? { ...failure, detail: '', remedy: '' } : failure),
    ),
    facts([
      ['Pinned hash', code(hash)],
      ['Hash of this node', code(node_genesis)],
      ['Hash of the link', state.linked !== node_genesis && code(state.linked)],
    ]),
    state.linked &&
      h(
        'p',
        {},
        state.linked === node_genesis && 'The link names the hash of this node. ',
        'Use its hash only if you trust the link.',
      ),
    state.linked &&
      h(
        'div',
        { class: 'actions' },
        h('button', { type: 'button', 'data-action': 'adopt' }, "Use the link's hash"),
      ),
  ];
}

/** Names the node in use, and the last one that was skipped. @param {FailoverApi} nodes */
function showNodes({ firstNode, skipped }) {
  patch(select('#node', HTMLElement), firstNode && isolated(firstNode));
  patch(
    select('#skipped', HTMLElement),
    skipped && ['skipped ', isolated(skipped.node), ` at ${clock(skipped.at)}: ${SKIP_REASONS[skipped.why]}`],
  );
}

/** @param {FailoverApi} nodes */
function timeNotices({ stoppedAt, clockErrorMs }) {
  // A screen reader would otherwise announce each new figure.
  const quiet = (/** @type {string} */ text) => h('p', { 'aria-live': 'off' }, text);
  const error = `${duration(Math.abs(clockErrorMs))} ${clockErrorMs > 0 ? 'behind' : 'ahead of'}`;
  return [
    stoppedAt !== null &&
      notice(
        'warning',
        'No node proves a recent state.',
        quiet(
          `The newest is from ${clock(stoppedAt)}, ${relative(stoppedAt)}. The chain has stopped, or the reachable nodes are behind.`,
        ),
      ),
    clockErrorMs !== 0 &&
      notice(
        'warning',
        "This computer's clock is wrong.",
        quiet(
          `It is about ${error} the nodes' clocks. Ages are corrected, but time ranges aren't, so set the clock.`,
        ),
      ),
  ];
}

function showNotices() {
  const { trust, status, linked, error } = state;
  const shownAt = state.open?.view.shownAt ?? null;
  showTrust();
  if (failover) showNodes(failover);
  const foreign = select('#foreign', HTMLElement);
  foreign.hidden = !trust?.failure;
  select('#pinned', HTMLElement).hidden = !foreign.hidden;
  patch(foreign, trust?.failure && foreignNode(trust, trust.failure));
  if (trust?.failure) return patch(select('#notices', HTMLElement));
  patch(
    select('#notices', HTMLElement),
    failover && timeNotices(failover),
    state.pinnedByLink &&
      notice(
        'neutral',
        'This link has pinned the genesis hash',
        h('p', {}, h('code', {}, pinned()), '. Compare it with your own records.'),
      ),
    error?.unreachable &&
      shownAt !== null &&
      notice(
        'warning',
        error.meaning,
        h(
          'p',
          {},
          `The grey values are from ${clock(shownAt)}. The page keeps trying. `,
          prose(error.remedy),
        ),
      ),
    linked &&
      notice(
        'warning',
        'The link names a different genesis hash.',
        h(
          'p',
          {},
          'The console keeps the pinned hash. The link names ',
          h('code', {}, linked),
          '. Change the hash only if you trust the link.',
        ),
        h('button', { type: 'button', 'data-action': 'adopt' }, "Use the link's hash"),
      ),
    isLocal &&
      error?.status === 401 &&
      notice(
        'warning',
        'Your login has ended, or the nodes refuse your credential.',
        h(
          'p',
          {},
          prose(
            'Run `cybermesh login` in your terminal. With a token or a certificate, renew it and restart the console.',
          ),
        ),
        h('button', { type: 'button', 'data-action': 'reload' }, 'Try again'),
      ),
    status?.state === 'halted' &&
      notice(
        'failed',
        'This node has halted (node.halted).',
        h(
          'p',
          {},
          isolated(nodeSays(sentence(status.reason))),
          ' Use another node, and read the log of this node for the cause.',
        ),
      ),
  );
}

/** @param {boolean} open */
function togglePinForm(open) {
  // The local process names the hash, so its page only explains a foreign node.
  pinForm.hidden = (!open || isLocal) && !state.trust?.failure;
  trustButton.disabled = isLocal;
  trustButton.setAttribute('aria-expanded', String(!pinForm.hidden));
}

/** @param {ApiError | null} error */
function report(error, isBusy = false) {
  const recovered = state.error?.unreachable && !error?.unreachable;
  state.error = error;
  main.toggleAttribute('data-stale', Boolean(error?.unreachable));
  main.setAttribute('aria-busy', String(isBusy));
  loginForm.hidden = isLocal || error?.status !== 401;
  // Only the local process can tell an ended session from a node's refusal.
  if (session && error?.status === 401) trackUnsettled();
  const conclusion = error?.unreachable ? error.meaning : main.querySelector('h1')?.textContent;
  const title = conclusion ? `${conclusion.replace(/\.$/, '')} · CyberMesh` : 'CyberMesh';
  if (document.title !== title) document.title = title;
  showNotices();
  if (recovered) checkNode();
  if ((!error || error.status === 403) && !state.named && !state.trust?.failure) showNames();
}

/** Takes the hash of a start URL, and removes it from the address bar and the history. */
function takeStartUrl() {
  if (!location.hash.startsWith('#genesis=')) return false;
  const given = new URLSearchParams(location.hash.slice(1));
  history.replaceState(null, '', '#/');
  const hash = isLocal ? null : parseHash(given.get('genesis'));
  state.pinnedByLink = Boolean(hash && !pinned());
  if (hash && state.pinnedByLink) genesis.set(hash);
  state.linked = hash === pinned() ? null : hash;
  return true;
}

async function navigate() {
  if (isLocal && !session) return;
  if (takeStartUrl()) return restart();
  const previous = state.open;
  previous?.leave.abort();
  const route = parseRoute(location.hash);
  const [page, tab] = PAGES.get(route.page) ?? [];
  const leave = new AbortController();
  // A reload of the same page keeps its values until new ones arrive.
  const shownAt = previous?.fragment === location.hash ? previous.view.shownAt : null;
  const view = new View({ api, chain, report }, route, leave.signal, shownAt);
  state.open = { view, fragment: location.hash, leave };
  main.dataset.page = page ? route.page : 'unknown';
  main.setAttribute('aria-busy', 'true');
  for (const link of document.querySelectorAll('nav a'))
    link.ariaCurrent = link.getAttribute('href') === tab ? 'page' : null;
  if (shownAt === null) replace(select('#page', HTMLElement), loading());
  if (previous && shownAt === null) {
    main.focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  // A page that needs the chain asks for it again and reports the failure.
  const [opened] = await Promise.all([chain().catch((error) => error), checkNode()]);
  if (leave.signal.aborted) return;
  if (state.trust?.failure) refuseNode();
  else if (opened.code === 'console.verifier') view.fail(opened);
  else if (page) await page(view).catch((error) => view.fail(error));
  else
    view.show(lead('This address names no page.', h('p', {}, h('a', { href: '#/' }, 'Open the page Now'))));
}

/** @param {HTMLFormElement} form @param {() => unknown} action */
function onSubmit(form, action) {
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    action();
  });
}

/** @param {string | null} hash */
function pin(hash) {
  if (!hash) return;
  genesis.set(hash);
  Object.assign(state, { linked: null, pinnedByLink: false });
  pinForm.reset();
  trustButton.focus();
  restart();
}

/** @param {string} secret */
function logIn(secret) {
  token.set(secret);

  loginForm.reset();
  main.focus();
  restart();
}

onSubmit(pinForm, () => {
  // A hash that the user enters by hand starts without remembered epochs. That is the way out of a damaged memory.
  const hash = parseHash(hashField.value);
  if (hash) epochsOf(hash).set('');
  pin(hash);
});
onSubmit(loginForm, () => logIn(select('#token', HTMLInputElement).value.trim()));
onSubmit(select('#search', HTMLFormElement), async () => {
  const text = select('#query', HTMLInputElement).value.trim();
  select('#search', HTMLFormElement).reset();
  if (text) go(await search(api, text));
});
trustButton.addEventListener('click', () => {
  togglePinForm(Boolean(pinForm.hidden));
  hashField.focus();
});
document.addEventListener('click', ({ target }) => {
  if (target instanceof SVGElement && target.dataset.href) go(target.dataset.href);
  if (!(target instanceof HTMLElement)) return;
  if (target.matches('nav a') && target.getAttribute('href') === location.hash) navigate();
  if (target.id === 'skip') main.focus();
  if (target.dataset.action === 'adopt') pin(state.linked);
  if (target.dataset.action === 'reload') restart();
});

document.addEventListener('keydown', (event) => {
  const isTyping = event.target instanceof Element && event.target.closest('input, textarea, select, dialog');
  if (event.key !== '/' || event.ctrlKey || event.metaKey || isTyping) return;
  event.preventDefault();
  select('#query', HTMLInputElement).select();
});
document.addEventListener('cybermesh:acted', async () => {
  // An open dialog proves the effect itself, and two large downloads would slow each other.
  const isLarge = (await chain().catch(() => null))?.isLarge;
  const dialog = isLarge && document.querySelector('dialog[open]');
  if (dialog) dialog.addEventListener('close', navigate, { once: true, signal: state.open?.leave.signal });
  else navigate();
});

const themeField = select('#theme', HTMLSelectElement);
document.documentElement.dataset.theme = themeField.value = theme.get() ?? 'system';
themeField.addEventListener('change', () =>
  theme.set((document.documentElement.dataset.theme = themeField.value)),
);

addEventListener('hashchange', () => {
  state.pinnedByLink = false;
  navigate();
});
addEventListener('storage', ({ key }) => (key === 'cybermesh.genesis' || key === null) && restart());
document.addEventListener('visibilitychange', () => document.hidden || checkNode());
togglePinForm(!pinned());
showTrust();
if (failover) select('#page', HTMLElement).before(anotherNode(failover));
if (isLocal) startSession({ api, chain, token, onChange: changeSession });
else navigate();
