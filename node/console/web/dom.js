// Builds and updates elements. Strings only ever become text nodes, so no value from the chain can become markup.

/** @typedef {Node | string | number | null | undefined | false} Leaf */
/** @typedef {Leaf | ReadonlyArray<Leaf | ReadonlyArray<Leaf | ReadonlyArray<Leaf>>>} Content */
/** @typedef {Record<string, string | number | null | undefined>} Attributes */

/** Control and format characters are invisible, and some of them reorder the text around them. */
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Cs}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}]/gu;
/** A heading or a cell shows 90 characters of a producer's text. */
const CLIPPED_MAX = 90;

/** Replaces each invisible character with its code point. @param {string} text */
export function printable(text) {
  const name = (/** @type {string} */ one) =>
    (one.codePointAt(0) ?? 0).toString(16).toUpperCase().padStart(4, '0');
  return text.replace(INVISIBLE, (one) => `‹U+${name(one)}›`);
}

/** @param {unknown} content @returns {Node[]} */
function toNodes(content) {
  if (Array.isArray(content)) return content.flatMap(toNodes);
  if (content instanceof Node) return [content];
  if (content === null || content === undefined || content === false || content === '') return [];
  return [document.createTextNode(printable(String(content)))];
}

/** @template {Element} E @param {E} element @param {Attributes} attributes @param {Content[]} content */
function fill(element, attributes, content) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== null && value !== undefined) element.setAttribute(name, String(value));
  }
  for (const node of toNodes(content)) element.append(node);
  return element;
}

/**
 * Creates an HTML element.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag @param {Attributes} [attributes] @param {Content[]} content
 */
export function h(tag, attributes = {}, ...content) {
  return fill(document.createElement(tag), attributes, content);
}

/** Creates an SVG element. @param {string} tag @param {Attributes} attributes @param {Content[]} content */
export function svg(tag, attributes, ...content) {
  return fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, content);
}

/** Isolates a free text, so that its writing direction does not affect the sentence. @param {string} text */
export function isolated(text) {
  return h('bdi', {}, text);
}

/** Isolates a text that a producer chose, and cuts it. The title has the whole text. @param {string} text */
export function clipped(text) {
  const characters = [...text];
  if (characters.length <= CLIPPED_MAX) return isolated(text);
  return h('bdi', { title: printable(text) }, characters.slice(0, CLIPPED_MAX - 1).join(''), '…');
}

/** Frames a text that a producer chose, so that it cannot pass for words of the console. @param {string} text */
export function quoted(text) {
  return h('code', { class: 'quoted' }, clipped(text));
}

/**
 * Returns an element of the static page.
 * @template {Element} E @param {string} selector @param {new () => E} type @returns {E}
 */
export function select(selector, type) {
  const element = document.querySelector(selector);
  if (!(element instanceof type)) throw new Error(`the page has no ${selector}`);
  return element;
}

/** Replaces the content of an element. @param {Element} parent @param {Content[]} content */
export function replace(parent, ...content) {
  parent.replaceChildren(...toNodes(content));
}

/**
 * Makes the content of `parent` equal to `content` and keeps the existing nodes, so that focus and selection survive.
 * `data-key` identifies an element among its siblings. Listeners of the new elements are not carried over.
 * An element with `data-keep` is inserted itself, with its listeners. An open `details` stays open.
 * @param {Element} parent @param {Content[]} content
 */
export function patch(parent, ...content) {
  const identity = (/** @type {Node} */ node) =>
    `${node.nodeName} ${node instanceof Element ? node.getAttribute('data-key') : ''}`;
  const unused = [...parent.childNodes];
  for (const fresh of toNodes(content)) {
    const isKept = (/** @type {Node} */ node) => node instanceof Element && node.hasAttribute('data-keep');
    const index = unused.findIndex((old) =>
      isKept(old) || isKept(fresh) ? old === fresh : identity(old) === identity(fresh),
    );
    if (index < 0) {
      parent.insertBefore(fresh, unused[0] ?? null);
      continue;
    }
    for (const skipped of unused.splice(0, index)) skipped.remove();
    const old = unused.shift();
    if (old && !old.isEqualNode(fresh)) patchNode(old, fresh);
  }
  for (const old of unused) old.remove();
}

/** Wraps content that has listeners or state of its own. Pass the result directly to `patch`. @param {Content} content */
export function kept(content) {
  return h('div', { class: 'stack', 'data-keep': '' }, content);
}

/** @param {Node} old @param {Node} fresh */
function patchNode(old, fresh) {
  if (!(old instanceof Element && fresh instanceof Element)) {
    old.nodeValue = fresh.nodeValue;
    return;
  }

  if (old instanceof HTMLDetailsElement) fresh.toggleAttribute('open', old.open);
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patch(old, [...fresh.childNodes]);
}
