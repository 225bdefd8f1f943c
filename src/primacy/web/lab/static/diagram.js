// Draws the nodes on a circle, with the working links, the messages in flight and the current one.

const RADIUS = 145;
const NODE_RADIUS = 24;
const TONES = {
  leader: "ok", decided: "ok", follower: "neutral", acceptor: "neutral", down: "bad", paused: "warn",
};

export const labelOf = (node) => (node.status === "up" ? node.role : node.status);
export const toneOf = (node) => TONES[labelOf(node)] ?? "info";

function shape(tag, attributes, text = "") {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.textContent = text;
  return element;
}

/** The point at `share` of the way between the edges of two nodes. */
function between(from, to, share) {
  const margin = (NODE_RADIUS + 9) / Math.hypot(to.x - from.x, to.y - from.y);
  const part = margin + share * (1 - 2 * margin);
  return { x: from.x + (to.x - from.x) * part, y: from.y + (to.y - from.y) * part };
}

function arrow(from, to, text, tone) {
  if (from === to) {
    return [shape("text", { x: from.x * 0.5, y: from.y * 0.6, class: `label ${tone}` }, `${text} to itself`)];
  }
  const [start, middle, end] = [0, 0.5, 1].map((share) => between(from, to, share));
  const degrees = (Math.atan2(to.y - from.y, to.x - from.x) * 180) / Math.PI;
  const transform = `translate(${end.x} ${end.y}) rotate(${degrees})`;
  return [
    shape("line", { x1: start.x, y1: start.y, x2: end.x, y2: end.y, class: `arrow ${tone}` }),
    shape("path", { d: "M0 0 L-9 4 V-4 Z", transform, class: `arrow ${tone}` }),
    shape("text", { x: middle.x, y: middle.y - 14, class: `label ${tone}` }, text),
  ];
}

function disc(node, { x, y }) {
  const group = shape("g", { class: toneOf(node), transform: `translate(${x} ${y})` });
  group.append(
    shape("circle", { r: NODE_RADIUS, class: "disc" }),
    shape("text", { class: "name" }, node.name),
    shape("text", { y: y < 0 ? -41 : 41, class: "label" }, labelOf(node)),
  );
  if (node.is_isolated) group.append(shape("circle", { r: NODE_RADIUS + 6, class: "partition" }));
  return group;
}

export function diagram(nodes, frame, inFlight, current) {
  const at = Object.fromEntries(nodes.map((node, index) => {
    const angle = (2 * Math.PI * index) / nodes.length;
    return [node.name, { x: RADIUS * Math.sin(angle), y: -RADIUS * Math.cos(angle) }];
  }));
  const links = nodes.flatMap((one, index) => nodes
    .slice(index + 1)
    .filter((other) => one.is_isolated === other.is_isolated)
    .map((other) => [at[one.name], at[other.name]])
    .map(([a, b]) => shape("line", { x1: a.x, y1: a.y, x2: b.x, y2: b.y, class: "link" })));
  const packets = inFlight.filter((each) => each.sender !== each.to).map((each) => {
    const share = (frame.at_s - each.sent_s) / (each.arrives_s - each.sent_s);
    const { x, y } = between(at[each.sender], at[each.to], share);
    const dot = shape("circle", { cx: x, cy: y, r: 4.5, class: "packet" });
    dot.append(shape("title", {}, `${each.sender} → ${each.to}: ${each.kind}`));
    return dot;
  });
  const tone = { delivered: "info", queued: "warn", lost: "bad" }[frame.outcome];
  return [
    ...links,
    ...packets,
    ...nodes.map((node) => disc(node, at[node.name])),
    ...(current ? arrow(at[current.sender], at[current.to], current.kind, tone) : []),
  ];
}
