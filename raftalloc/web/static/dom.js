// A minimal virtual DOM. Updating in place keeps focus, selection and scrolling while data refreshes.
// Strings only ever become text nodes or attribute values, so a name cannot inject markup.

const PROPERTIES = new Set(["value", "checked", "disabled", "model"]);
const SVG_TAGS = new Set(["svg", "path"]);

/** Describes an element: h("a.primary", { href }, "text"). Children may be nested arrays or empty. */
export function h(selector, ...rest) {
  const [tag, ...classes] = selector.split(".");
  const hasProps = rest[0]?.constructor === Object;
  const props = hasProps ? { ...rest.shift() } : {};
  if (classes.length) props.class = [...classes, props.class].filter(Boolean).join(" ");
  return new VirtualNode(tag, props, normalize(rest));
}

/** Makes the children of `parent` match `content`. */
export function render(parent, content) {
  patchChildren(parent, normalize([content]));
}

class VirtualNode {
  constructor(tag, props, children) {
    Object.assign(this, { tag, props, children });
  }
}

// An empty child keeps its place, so that a conditional element does not shift its siblings.
function normalize(children) {
  return children.flat(Infinity).map((child) => {
    if (child instanceof VirtualNode) return child;
    return child == null || child === false ? "" : String(child);
  });
}

function patchChildren(parent, children) {
  const existing = [...parent.childNodes];
  const byKey = new Map(existing.map((node) => [node.props?.key, node]));
  const nodes = children.map((child, position) => {
    const key = child.props?.key;
    const candidate = key === undefined ? existing[position] : byKey.get(key);
    byKey.delete(key);
    return patch(candidate?.props?.key === key ? candidate : undefined, child);
  });
  const kept = new Set(nodes);
  for (const node of existing) if (!kept.has(node)) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function patch(node, child) {
  if (typeof child === "string") {
    if (node?.nodeType !== Node.TEXT_NODE) return document.createTextNode(child);
    if (node.data !== child) node.data = child;
    return node;
  }
  const element = node?.localName === child.tag ? node : create(child.tag);
  // A custom element draws its own content from its `model`.
  if (!child.tag.includes("-")) patchChildren(element, child.children);
  const previous = element.props ?? {};
  for (const name of new Set([...Object.keys(previous), ...Object.keys(child.props)])) {
    if (name !== "key" && previous[name] !== child.props[name]) setProp(element, name, child.props[name]);
  }
  element.props = child.props;
  return element;
}

function create(tag) {
  return SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
}

function setProp(element, name, value) {
  if (name === "style") {
    element.removeAttribute("style");
    for (const [property, text] of Object.entries(value ?? {})) element.style.setProperty(property, text);
  } else if (name.startsWith("on")) {
    element[name] = value ?? null;
  } else if (PROPERTIES.has(name)) {
    // Assigning its own value to a date field would discard a half-typed number.
    if (element.localName !== "input" || element[name] !== value) element[name] = value ?? "";
  } else if (value == null || value === false) {
    element.removeAttribute(name);
  } else {
    element.setAttribute(name, value === true ? "" : value);
  }
}
