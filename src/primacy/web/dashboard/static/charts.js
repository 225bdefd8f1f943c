// Line charts of the samples that the node keeps. Missing samples are drawn as gaps.

import { h, number } from "./dom.js";

const [LEFT, RIGHT, TOP, BOTTOM] = [36, 356, 8, 100];
const GAP_S = 10;

export function charts({ samples, status, position_unit, at_s }) {
  const lag = status.nodes
    .map(({ node }, colour) => ({ label: node, colour, value: (sample) => sample.lag_s[node] }))
    .filter(({ value }) => samples.some((sample) => Number.isFinite(value(sample))));
  const writes = [{ label: "Primary", colour: 0, value: (sample) => sample.write_rate }];
  const elections = [
    { label: "Primary epoch", colour: 0, isStepped: true, value: (sample) => sample.epoch },
    { label: "Store term", colour: 1, isStepped: true, value: (sample) => sample.term },
  ];
  return [
    chart("Writes", `${position_unit}/s, with heartbeats`, writes, samples, at_s),
    chart("Replication lag", "seconds", lag, samples, at_s),
    chart("Elections", "each step is an election", elections, samples, at_s),
  ];
}

function axisMaximum(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return [2, 4, 6, 8, 10].map((factor) => factor * unit).find((limit) => limit >= value);
}

function chart(title, unit, series, samples, nowS) {
  const minutes = Math.max(1, Math.round((nowS - (samples[0]?.at_s ?? nowS)) / 60));
  const visible = samples.filter((sample) => nowS - sample.at_s <= minutes * 60);
  const values = series.flatMap(({ value }) => visible.map(value)).filter(Number.isFinite);
  const maximum = axisMaximum(Math.max(0, ...values));
  const x = (atS) => RIGHT - ((nowS - atS) / (minutes * 60)) * (RIGHT - LEFT);
  const y = (value) => BOTTOM - (value / maximum) * (BOTTOM - TOP);
  const last = visible.findLast((sample) => nowS - sample.at_s < GAP_S);
  const latest = (value) => (last && Number.isFinite(value(last)) ? value(last).toLocaleString() : "–");
  return h("section.card.stack.chart",
    h("div.row.spread", h("h2", title), h("span.muted", unit)),
    h("svg", { viewBox: "0 0 360 120", role: "img", "aria-label": `${title}, last ${minutes} min` },
      [0, maximum / 2, maximum].map((tick) => [
        h("line", { x1: LEFT, x2: RIGHT, y1: y(tick), y2: y(tick) }),
        h("text", { x: LEFT - 6, y: y(tick) + 4, "text-anchor": "end" }, number(tick)),
      ]),
      h("text", { x: LEFT, y: 117 }, `${minutes} min ago`),
      h("text", { x: RIGHT, y: 117, "text-anchor": "end" }, "now"),
      series.map((one) => h(`path.series-${one.colour}`, { d: line(one, visible, x, y) }))),
    h("div.row.legend",
      series.map(({ label, colour, value }) => h(`span.series-${colour}`, `${label}: `, h("b", latest(value))))));
}

function line({ value, isStepped }, samples, x, y) {
  return samples.map((sample, index) => {
    if (!Number.isFinite(value(sample))) return "";
    const before = samples[index - 1];
    const [px, py] = [x(sample.at_s).toFixed(1), y(value(sample)).toFixed(1)];
    const isJoined = before && Number.isFinite(value(before)) && sample.at_s - before.at_s < GAP_S;
    if (!isJoined) return `M${px} ${py}h0`;
    return isStepped ? `H${px}V${py}` : `L${px} ${py}`;
  }).join("");
}
