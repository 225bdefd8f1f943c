// Renders the tables that the panels in panels.py return.

import { badge, dateTime, h, prose } from "./dom.js";

const CELLS = {
  badge: ({ text, tone }) => badge(text, tone),
  progress: ({ fraction, text }) => [h("progress", { value: fraction, "aria-label": "Progress" }), text],
  prose: ({ text }) => prose(text),
  time: ({ at_s }) => dateTime(at_s),
};

const content = (value) => CELLS[value.type]?.(value) ?? String(value);

const SHORT_CHARACTERS_MAX = 24;

function cell(value) {
  const element = h("div", content(value));
  element.classList.toggle("short", element.textContent.length <= SHORT_CHARACTERS_MAX);
  return element;
}

const pairs = (rows) =>
  h("dl.pairs", rows.map(([name, value]) => [h("dt", name), h("dd", content(value))]));

// On a narrow screen each cell stands on its own line, after its label.
const grid = (columns, rows) =>
  h("table.wrapping",
    h("thead", h("tr", columns.map((column) => h("th", { scope: "col" }, column)))),
    h("tbody", rows.map((row) =>
      h("tr", row.map((value, i) => h("td", { "data-label": columns[i] }, cell(value)))))));

export function tablesPage(tables) {
  return tables.map(({ title, columns, rows, empty, note }) =>
    h("section.card.stack",
      h("h2", title),
      rows.length === 0 ? h("p", prose(empty)) : columns.length ? grid(columns, rows) : pairs(rows),
      note && h("p.muted", prose(note))));
}
