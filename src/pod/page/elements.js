// Construction and updating of elements, and the components that several sections use.

const $ = (id) => document.getElementById(id);

// Callers, peers and upstreams supply much of the text, so it is never parsed as HTML. Empty children are left out.
function element(name, attributes, ...children) {
  const node = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, visible(String(value)));
  node.append(...children.flat(Infinity).filter(Boolean).map((child) => (typeof child === "string" ? visible(child) : child)));
  return node;
}

const line = (classes, ...children) => element("p", { class: classes }, ...children);
const tag = (text) => element("span", { class: "tag" }, text);
const part = (...children) => element("div", { class: "part" }, ...children);
const dryRunTag = () => element("span", { class: "tag dry", title: "This limit is in observe mode and rejects nothing" }, "dry run");

// Replaces an element's children. Only what differs is changed, so that a refresh keeps the focus and the selection.
function update(id, ...children) {
  patch($(id), element("div", {}, ...children));
}

function patch(shown, wanted) {
  const children = [...wanted.childNodes];
  while (shown.childNodes.length > children.length) shown.lastChild.remove();
  children.forEach((child, index) => {
    const old = shown.childNodes[index];
    if (!old) return shown.append(child);
    if (old.isEqualNode(child)) return;
    if (old.nodeName !== child.nodeName || child.nodeType === Node.TEXT_NODE) return old.replaceWith(child);
    for (const name of old.getAttributeNames()) if (!child.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of child.attributes) old.setAttribute(name, value);
    patch(old, child);
  });
}

// The first cell of each row is its header.
function table(caption, titles, rows) {
  const cell = (content, index) => element(index ? "td" : "th", index ? { "data-title": titles[index] } : { scope: "row" }, content);
  return element("table", {},
    caption && element("caption", {}, caption),
    element("thead", {}, element("tr", {}, titles.map((title) => element("th", { scope: "col" }, title)))),
    element("tbody", {}, rows.map((row) => element("tr", {}, row.map(cell)))));
}

// The names of the long lists that are shown in full.
const expanded = new Set();

// Returns the items of a list that are shown, and the button that shows or hides the others. One or two are not hidden.
function shortened(name, items, length) {
  if (items.length <= length + 2) return [items, null];
  const isExpanded = expanded.has(name);
  const button = element("button", { class: "more", "data-expand": name, "aria-expanded": isExpanded }, isExpanded ? "Show fewer" : `Show all ${grouped(items.length)}`);
  return [isExpanded ? items : items.slice(0, length), button];
}

// Runs `render`, and gives the focus back to a list's button if the list's new length has replaced that button.
function keepingFocus(render) {
  const name = document.activeElement?.dataset.expand;
  render();
  if (name) [...document.querySelectorAll("[data-expand]")].find((button) => button.dataset.expand === name)?.focus({ preventScroll: true });
}

// A peer whose address a newer pod has taken is no longer part of the fleet, but it can still hold quota.
const livePeers = (status) => status.peers.filter((peer) => peer.gone_from_unix_ms === null && !peer.replaced_by);
const hasSilentPeer = (status) => status.peers.some((peer) => peer.gone_from_unix_ms === null && !peer.reachable);

// Labels that say whose figures are shown. A pod without peers is the whole fleet, so it needs none.
const allPodsTag = (status) => livePeers(status).length > 0 && tag("all pods");
const thisPodTag = (status) => livePeers(status).length > 0 && tag(`this pod only, 1 of ${livePeers(status).length + 1}`);
const heading = (title, ...tags) => element("div", { class: "heading" }, element("h3", {}, title), element("span", { class: "tags" }, tags));
