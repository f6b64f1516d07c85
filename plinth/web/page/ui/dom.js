// Builds elements from plain values, and updates the DOM while preserving focus, selection and scroll positions.
// Markup is never parsed: any value that is not an element becomes a text node.

const SVG = 'http://www.w3.org/2000/svg';

/** @type {WeakMap<Node, string>} */
const keys = new WeakMap();
/** @type {WeakMap<EventTarget, Map<string, Function>>} */
const handlers = new WeakMap();

/**
 * `key` identifies an element among its siblings, and `on...` attributes are event handlers. Null and false are skipped.
 * @template {Element} E
 * @param {E} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;

    if (name === 'key') keys.set(element, String(value));
    else if (typeof value === 'function') listen(element, name.slice('on'.length), value);
    else element.setAttribute(name, value === true ? '' : String(value));
  }

  element.append(...toNodes(children));
  return element;
}

/** @type {(child: Child) => Node[]} */
export function toNodes(child) {
  if (child instanceof Node) return [child];
  if (child === null || child === undefined || child === '' || typeof child === 'boolean') return [];

  return typeof child === 'object' ? child.flatMap(toNodes) : [new Text(String(child))];
}

/** @param {Event} event */
function dispatch(event) {
  if (event.currentTarget) handlers.get(event.currentTarget)?.get(event.type)?.(event);
}

/** @type {(element: Element, type: string, handler: Function) => void} */
function listen(element, type, handler) {
  handlers.set(element, (handlers.get(element) ?? new Map()).set(type, handler));
  element.addEventListener(type, dispatch);
}

/** @type {(tag: string, attributes?: Attributes, ...children: Child[]) => HTMLElement} */
export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

/** @type {(tag: string, attributes?: Attributes, ...children: Child[]) => SVGElement} */
export const svg = (tag, attributes = {}, ...children) => fill(document.createElementNS(SVG, tag), attributes, children);

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`the page has no element #${id}`);

  return element;
}

/** The value of the input or list that has sent an event. @param {Event} event */
export const valueOf = (event) => /** @type {HTMLInputElement} */ (event.target).value;

/** The entries of a list that are not conditionally left out. @type {<T>(list: Sparse<T>) => T[]} */
export const present = (list) => list.flatMap((entry) => (entry ? [entry] : []));

/** The focused element, followed by its ancestors. */
export function focusPath() {
  const path = [];
  for (let element = document.activeElement; element; element = element.parentElement) path.push(element);

  return path;
}

/**
 * Updates the children of `parent` to match `children`, reusing existing elements.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function show(parent, ...children) {
  const path = parent.contains(document.activeElement) ? focusPath() : [];
  update(parent, toNodes(children));

  if (path.length > 0 && document.activeElement !== path[0]) focusNear(path);
}

/** Focuses the first of `elements` that is still visible, so that the next Tab continues from there. @param {Element[]} elements */
export function focusNear(elements) {
  const element = elements.find((one) => one.isConnected && one.getClientRects().length > 0);
  if (!(element instanceof HTMLElement || element instanceof SVGElement)) return;

  if (element.tabIndex < 0) element.tabIndex = -1;
  element.focus({ preventScroll: true });
}

/** Indexes siblings by key. Those without a key are identified by their tag, their class and their order. @param {Node[]} nodes */
function index(nodes) {
  /** @type {Map<string, Node>} */
  const indexed = new Map();
  /** @type {Map<string, number>} */
  const counts = new Map();

  for (const node of nodes) {
    const name = `${node.nodeName} ${keys.get(node) ?? (node instanceof Element ? node.classList[0] : '')}`;
    const count = counts.get(name) ?? 0;
    counts.set(name, count + 1);
    indexed.set(`${count} ${name}`, node);
  }

  return indexed;
}

/** @type {(parent: Element, children: Node[]) => void} */
function update(parent, children) {
  const old = index([...parent.childNodes]);
  const wanted = index(children);
  for (const [name, node] of old) {
    if (!wanted.has(name)) parent.removeChild(node);
  }

  let next = parent.firstChild;
  for (const [name, model] of wanted) {
    const node = old.get(name) ?? model;
    if (node instanceof Element && model instanceof Element) {
      if (node !== model) copy(model, node);
    } else if (node.nodeValue !== model.nodeValue) {
      node.nodeValue = model.nodeValue;
    }

    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @type {(model: Element, node: Element) => void} */
function copy(model, node) {
  // Once the user has changed a control, the browser ignores these attributes.
  /** @param {string} name */
  const differs = (name) => node.hasAttribute(name) !== model.hasAttribute(name);
  if (node instanceof HTMLInputElement && differs('checked')) node.checked = model.hasAttribute('checked');
  if (node instanceof HTMLOptionElement && differs('selected')) node.selected = model.hasAttribute('selected');

  for (const name of node.getAttributeNames()) {
    const holdsFocus = name === 'tabindex' && node === document.activeElement;
    if (!model.hasAttribute(name) && !holdsFocus) node.removeAttribute(name);
  }
  for (const { name, value } of model.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }

  handlers.delete(node);
  for (const [type, handler] of handlers.get(model) ?? []) listen(node, type, handler);

  update(node, [...model.childNodes]);
}
