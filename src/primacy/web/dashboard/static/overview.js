// The overview page: the two verdicts, problems, the topology and the charts.

import { charts } from "./charts.js";
import { badge, h, number, prose, render } from "./dom.js";

const UNKNOWN = { tone: "neutral", answer: "Unknown", reason: "There is no current data." };

export function overviewPage(data, isStale, isOld) {
  const { status } = data;
  const isLocked = Boolean(isStale || data.read_only_reason);
  const remedies = new Map(status.findings.map((each) => [each.message, each.remedy]));
  const messages = [...status.problems, ...status.notes]
    .map((text) => (remedies.get(text) ? `${text}. ${remedies.get(text)}` : text));
  const advice = status.findings.filter(({ message }) => ![...status.problems, ...status.notes].includes(message));
  const checks = [...new Set(advice.map(({ name }) => name))].join(", ");
  const pause = { "data-action": status.is_paused ? "resume" : "pause", disabled: isLocked };
  return [
    h("div.grid", verdict("Can I write?", isOld ? UNKNOWN : data.can_write),
      verdict("Is my data safe?", isOld ? UNKNOWN : data.is_data_safe, isOld ? [] : data.safeguards)),
    h("section.card.stack", { hidden: messages.length === 0 && !checks },
      h("h2", status.problems.length ? "Needs attention" : "Notes"),
      h("ul", messages.map((message) => h("li", prose(message))),
        checks && h("li", h("a", { href: "#doctor" }, "The doctor"), ` has advice on: ${checks}.`))),
    h("section.card.stack",
      h("div.row.spread",
        h("div.row", h("h2", "Topology"),
          badge(data.engine),
          status.store.leader && badge(`store leader: ${status.store.leader}`),
          status.is_paused && badge("paused", "warn")),
        h("button", pause, status.is_paused ? "Resume failovers" : "Pause failovers")),
      h("div.topology.scroll", h("svg.edges", { "aria-hidden": true }), sites(data, isLocked)),
      data.read_only_reason && h("p.muted", data.read_only_reason)),
    h("div.grid", charts(data)),
  ];
}

function verdict(question, { tone, answer, reason, advice }, facts = []) {
  return h(`section.card.stack.verdict.${tone}`,
    h("h2", question), h("strong", answer), h("p", prose(reason)),
    facts.length > 0 && h("p", facts.join(" ")), advice && h("p.muted", prose(advice)));
}

function sites(data, isLocked) {
  const groups = Map.groupBy(data.status.nodes, ({ node }) => data.nodes[node]?.site ?? "");
  const cards = (nodes) => nodes.map((node) => nodeCard(node, data, isLocked));
  return [...groups].map(([site, nodes]) =>
    h("section.site",
      h("h3", site ? `Location ${site}` : "Default location"),
      h("div.level", cards(nodes.filter(({ role }) => role === "primary"))),
      h("div.level.followers", cards(nodes.filter(({ role }) => role !== "primary")))));
}

function nodeCard(node, { nodes }, isLocked) {
  const isDown = ["unreachable", "unknown"].includes(node.state);
  const isReplica = node.role === "replica" && !isDown;
  const roleTone = node.role === "primary" ? "info" : "neutral";
  const problemTone = isDown ? "bad" : "warn";
  const sync = node.is_in_sync_set ? "sync" : "async";
  const link = isReplica && node.io_thread ? { "data-upstream": node.upstream, "data-sync": sync } : {};
  const button = (action, label) =>
    h("button.small", {
      "data-action": action,
      "data-node": node.node,
      "aria-label": `${label}: ${node.node}`,
      disabled: isLocked,
    }, label);
  return h(`article.card.stack.node.${node.is_healthy ? roleTone : problemTone}`,
    { "data-node": node.node, ...link },
    h("div.row",
      h("h4", h("a", { href: `#node/${node.node}` }, node.node)),
      isDown ? badge(node.state, "bad") : badge(node.role, roleTone),
      isReplica && badge(sync, node.is_in_sync_set ? "ok" : "neutral")),
    h("p.muted", nodes[node.node]?.read_write),
    h("p", summary(node)),
    isReplica && h("div.row",
      nodes[node.node]?.can_promote && button("switchover", "Make primary"),
      button("reinit", "Reinitialize")));
}

function summary(node) {
  if (!node.is_healthy) return prose(node.health);
  if (node.role === "witness") return "Votes, and holds no data";
  if (node.role === "primary") return `Log position ${node.received}`;
  return `Follows ${node.upstream} · lag ${node.behind_s == null ? "unknown" : `${number(node.behind_s)} s`}`;
}

/** Connects each replica to its upstream. Call it after the cards are laid out. */
export function drawEdges() {
  const svg = document.querySelector(".edges");
  if (!svg) return;
  const origin = svg.getBoundingClientRect();
  const cards = [...document.querySelectorAll(".node")];
  const box = (card) => {
    const { x, width, top, bottom } = card.getBoundingClientRect();
    return { x: x + width / 2 - origin.x, top: top - origin.y, bottom: bottom - origin.y };
  };
  render(svg, cards.map((card) => {
    const upstream = cards.find((other) => other.dataset.node === card.dataset.upstream);
    if (!upstream) return null;
    const [from, to] = [box(upstream), box(card)];
    const start = from.bottom < to.top
      ? `M${from.x} ${from.bottom}V${to.top - 22}`
      : `M${from.x + 24} ${from.top}V${to.top - 11}`;
    return h(`path.${card.dataset.sync}`, { d: `${start}H${to.x}V${to.top}` });
  }));
}
