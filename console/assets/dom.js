// Builds and updates the document. A string can only become a text node or an attribute value.

const HANDLERS = ["onclick", "oninput", "onchange", "onsubmit", "onkeydown"];
// Control characters, and those that reorder text, could make one name look like another.
const UNPRINTABLE = /[\u0000-\u0008\u000b-\u001f\u007f\u202a-\u202e\u2066-\u2069]/g;

function toNodes(children) {
  return [children]
    .flat(Infinity)
    .filter((child) => child != null && child !== false)
    .map((child) => (child instanceof Node ? child : new Text(String(child).replace(UNPRINTABLE, "\ufffd"))));
}

/** Creates an element from "tag.class.class". Attributes and children that are null or false are omitted. */
export function h(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = ["svg", "path"].includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (HANDLERS.includes(name)) element[name] = value;
    else if (value != null && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...toNodes(children));
  return element;
}

/**
 * Makes the children of `parent` equal to `children` in place, which preserves focus, selection and scrolling.
 * An element whose `data-key` differs is replaced. The contents of a `data-opaque` element are not touched.
 */
export function patch(parent, children) {
  const nodes = toNodes(children);
  nodes.forEach((next, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(next);
    else if (old.nodeName !== next.nodeName || old.dataset?.key !== next.dataset?.key) old.replaceWith(next);
    else if (old instanceof Element) patchElement(old, next);
    else if (old.data !== next.data) old.data = next.data;
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

function patchElement(old, next) {
  for (const name of old.getAttributeNames()) {
    if (!next.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const name of HANDLERS) old[name] = next[name];
  if (!next.hasAttribute("data-opaque")) patch(old, [...next.childNodes]);
}

/** Asks for the page to be rendered again. */
export function redraw() {
  dispatchEvent(new Event("redraw"));
}
