// Builds and updates the page. Strings always become text nodes, never markup.

const SVG_TAGS = new Set(["svg", "path", "line", "rect", "text"]);
const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

export const byId = (id) => document.getElementById(id);

/** Creates an element: h("a.muted", {href}, "text"). The attributes are optional. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value != null) element.setAttribute(name, value);
  }
  element.append(...present(children));
  return element;
}

/** Updates the children in place, which preserves keyboard focus and selected text. */
export function render(parent, ...children) {
  const wanted = present(children);
  wanted.forEach((next, index) => {
    const current = parent.childNodes[index];
    if (!current) parent.append(next);
    else if (identity(current) !== identity(next)) current.replaceWith(next);
    else if (!current.isEqualNode(next)) update(current, next);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

// A focused button must never turn into the button of another node.
const identity = (node) => `${node.nodeName} ${node.dataset?.node}`;

function update(current, next) {
  if (current.nodeType === Node.TEXT_NODE) {
    current.data = next.data;
    return;
  }
  for (const name of current.getAttributeNames()) {
    if (!next.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) current.setAttribute(name, value);
  render(current, [...next.childNodes]);
}

/** Shows the `quoted` parts of a message as code. */
export const prose = (text) => text.split("`").map((part, i) => (i % 2 ? h("code", part) : part));
export const badge = (text, tone = "neutral") => h(`span.badge.${tone}`, text);
/** The same form as in findings and in the commands' output. */
export const dateTime = (atS) => `${new Date(atS * 1000).toISOString().slice(0, 19).replace("T", " ")} UTC`;
export const duration = (s) => (s < 1 ? `${Math.round(s * 1000)} ms` : `${s.toFixed(1)} s`);
export const number = new Intl.NumberFormat("en", { notation: "compact" }).format;
