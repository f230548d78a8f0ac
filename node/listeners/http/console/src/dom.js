// Builds elements, and updates a page in place. Strings only ever become text nodes, never markup.

/** @typedef {Node | string | number | false | null | undefined} Leaf */
/** @typedef {Leaf | ArrayLike<unknown>} Child Arrays hold children in turn. */
/** @typedef {(event: Event) => unknown} Handler */
/** @typedef {Record<string, string | number | boolean | undefined | Handler>} Attributes */

/** @type {WeakMap<EventTarget, Map<string, Handler>>} */
const handlers = new WeakMap();

/** Control characters other than tabs and line ends, and those that reorder the text around them. */
const INVISIBLE = /(?![\t\n]|\r\n)[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu;

/**
 * Makes an HTML element. Attributes named `on…` are handlers, `--…` are CSS variables, and `data-key` identifies an
 * element among its siblings for `patch`.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @param {Child[]} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function h(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/** @type {(tag: keyof SVGElementTagNameMap, attributes: Attributes, ...children: Child[]) => SVGElement} */
export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/**
 * Gives `parent` these children. Elements that stay are reused, so that focus, selection and typed text survive.
 * @param {Element} parent
 * @param {Child} children
 */
export function patch(parent, children) {
  const unused = [...parent.childNodes];
  const wanted = nodes(children).map((fresh) => {
    const at = unused.findIndex((old) => old.nodeName === fresh.nodeName && keyOf(old) === keyOf(fresh));
    return at < 0 ? fresh : update(unused.splice(at, 1)[0], fresh);
  });
  for (const old of unused) old.remove();
  wanted.forEach((node, at) => {
    if (parent.childNodes[at] !== node) parent.insertBefore(node, parent.childNodes[at] ?? null);
  });
}

/** @type {(old: Node, fresh: Node) => Node} */
function update(old, fresh) {
  if (!isElement(old) || !isElement(fresh)) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return old;
  }
  for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (value === old.getAttribute(name) || name === "open") continue;
    // The content security policy forbids the attribute, but not the property.
    if (name === "style") old.style.cssText = fresh.style.cssText;
    else if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
    // A link or the Back button has changed what a field stands for.
    if (name === "value" && old instanceof HTMLInputElement && old !== document.activeElement) old.value = value ?? "";
  }
  listen(old, handlers.get(fresh) ?? new Map());
  patch(old, [...fresh.childNodes]);
  return old;
}

/**
 * @template {HTMLElement | SVGElement} E
 * @param {E} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 * @returns {E}
 */
function fill(element, attributes, children) {
  /** @type {Map<string, Handler>} */
  const events = new Map();
  for (const [name, value] of Object.entries(attributes)) {
    if (value === undefined || value === false) continue;
    if (typeof value === "function") events.set(name.slice("on".length), value);
    else if (name.startsWith("--")) element.style.setProperty(name, String(value));
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  listen(element, events);
  element.append(...nodes(children));
  return element;
}

/** @type {(element: Element, events: Map<string, Handler>) => void} */
function listen(element, events) {
  handlers.set(element, events);
  for (const type of events.keys()) element.addEventListener(type, dispatch);
}

/** @type {(event: Event) => void} */
function dispatch(event) {
  if (event.currentTarget) handlers.get(event.currentTarget)?.get(event.type)?.(event);
}

/** @type {(child: unknown) => Node[]} */
function nodes(child) {
  if (Array.isArray(child)) return child.flatMap(nodes);
  if (child instanceof Node) return [child];
  if (child === false || child === null || child === undefined || child === "") return [];
  const text = String(child).replace(INVISIBLE, (found) => `\\u{${found.charCodeAt(0).toString(16)}}`);
  return [document.createTextNode(text)];
}

/** @type {(node: Node) => node is HTMLElement | SVGElement} */
const isElement = (node) => node instanceof HTMLElement || node instanceof SVGElement;

/** @type {(node: Node) => string | undefined} */
const keyOf = (node) => (isElement(node) ? (node.dataset.key ?? node.classList[0]) : undefined);
