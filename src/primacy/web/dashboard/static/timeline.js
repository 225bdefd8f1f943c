// The timeline page: each change of primary with its cause and the duration of its steps.

import { badge, dateTime, duration, h, prose } from "./dom.js";

const TONES = { failover: "warn", restart: "warn", switchover: "info" };
const STEPS = ["detection", "sealing", "claiming", "catch-up", "promotion", "epoch-row", "opening"];

export function timelinePage({ epochs, drilled }) {
  if (!epochs.length) return h("p.card.muted", "No primary has been elected yet.");
  return [
    h("ol.timeline.stack", epochs.map((epoch, index) => entry(epoch, epochs[index - 1], drilled.includes(epoch.epoch))).reverse()),
    epochs[0].kind !== "bootstrap" && h("p.muted", prose("For earlier epochs, run `primacy history --limit N`.")),
  ];
}

function entry(epoch, previous, isDrill) {
  const tone = isDrill ? "info" : TONES[epoch.kind] ?? "neutral";
  const steps = Object.entries(epoch.steps_s);
  const totalS = steps.reduce((sum, [, seconds]) => sum + seconds, 0);
  const fact = (name, value) => Boolean(value) && [h("dt", name), h("dd", prose(value))];
  const from = previous && previous.node !== epoch.node ? `${previous.node} → ` : "";
  return h(`li.card.stack.${tone}`,
    h("div.row.spread",
      h("div.row", h("h2", `Epoch ${epoch.epoch}: ${from}${epoch.node}`), badge(isDrill ? `drill: ${epoch.kind}` : epoch.kind, tone)),
      h("span.muted", dateTime(epoch.at_s))),
    h("dl",
      fact("Cause", epoch.cause),
      fact("Why this node", epoch.reason),
      fact("Not replicated", epoch.lost_count && `${epoch.lost_count} transaction(s), saved in ${epoch.lost_path}`),
      fact("Accepted loss of", epoch.accepted_loss.join(", ")),
      fact("Possible loss", epoch.may_have_lost),
      fact("Duration", totalS && duration(totalS))),
    totalS > 0 && stepBar(steps, totalS));
}

function stepBar(steps, totalS) {
  const colour = (name) => `series-${STEPS.includes(name) ? STEPS.indexOf(name) : STEPS.length}`;
  const percent = (seconds) => `${(100 * Math.max(0, seconds)) / totalS}%`;
  let startS = 0;
  const bars = steps.map(([name, seconds]) => {
    const bar = h(`rect.${colour(name)}`, { x: percent(startS), width: percent(seconds) });
    startS += seconds;
    return bar;
  });
  const legend = steps.map(([name, seconds]) => h(`span.${colour(name)}`, `${name} `, h("b", duration(seconds))));
  return [h("svg.steps", { "aria-hidden": true }, bars), h("div.row.legend", legend)];
}
